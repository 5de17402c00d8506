"""Runs the scenario on a real node in virtual time. A seed determines the run."""

from __future__ import annotations

import random
import shutil
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from shoal.storage.dependencies import Dependencies
from tests.support.fixtures.nodes import inline
from tests.support.promises.thresholds import patched
from tests.support.simulation.failing_streams.crew import Crew
from tests.support.simulation.failing_streams.ledger import Ledger
from tests.support.simulation.failing_streams.plan import some_plan
from tests.support.simulation.failing_streams.scenario import Scenario, Starved
from tests.support.simulation.sim_loop import SimLoop, virtual_time
from tests.support.simulation.sim_node import SimClock


class Report(NamedTuple):
    """`broken` has the first trace of each broken promise, and `tally` counts the steps of each kind."""

    broken: dict[str, str]
    tally: Counter[str]


def check(directory: Path, seeds: Iterable[int]) -> Report:
    """Make a run for each seed. Storage blocks the event loop, so call this through `apart`."""
    report = Report({}, Counter())
    for seed in seeds:
        ledger = run(directory / str(seed), seed)
        shutil.rmtree(directory / str(seed))
        report.tally.update(ledger.tally)
        for promise, trace in ledger.broken.items():
            report.broken.setdefault(promise, f"{trace}\nwith the seed {seed} and {ledger.plan}")
    return report


def run(directory: Path, seed: int) -> Ledger:
    """Return the ledger of one run."""
    rng = random.Random(seed)
    plan = some_plan(rng)
    loop = SimLoop(rng)
    clock = SimClock(loop, rng)
    ledger = Ledger(plan, clock.monotonic_ms)
    crew = Crew(directory, Dependencies(clock=clock, workers=inline, entropy=rng.randbytes), ledger, rng)
    try:
        with virtual_time(loop), patched({**plan.sizes, ("model.delivery.turns", "PASSES"): plan.passes}):
            loop.run_until_complete(_run(crew, Scenario(crew, ledger, rng)))
        assert not loop.errors, loop.errors
    except Exception as error:
        error.add_note("\n".join([*ledger.trace[-40:], f"with the seed {seed} and {plan}"]))
        raise
    finally:
        loop.close()
    return ledger


async def _run(crew: Crew, scenario: Scenario) -> None:
    await crew.open()
    try:
        with suppress(Starved):  # The ledger has the broken promise.
            await scenario.run()
    finally:
        await crew.close()
