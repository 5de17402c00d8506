"""Runs the `Actors` on a real node in virtual time, so that their calls overlap. A seed determines the run."""

from __future__ import annotations

import asyncio
import random
import shutil
from collections import Counter
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from shoal.node.node import Node
from shoal.storage.dependencies import Dependencies
from shoal.store.streams.losses import MAX_DELAY_S
from shoal.types import ENDLESS_RETRIES, SubscriptionOptions
from tests.support.fixtures.nodes import small
from tests.support.promises.actors import STREAMS, Actors
from tests.support.promises.checker import violations
from tests.support.promises.history import History
from tests.support.promises.late_worker import LateWorker
from tests.support.promises.observer import Observer
from tests.support.promises.rest import come_to_rest
from tests.support.promises.thresholds import SIZES, patched
from tests.support.promises.traces import explain
from tests.support.simulation.sim_loop import SimLoop, virtual_time
from tests.support.simulation.sim_node import SimClock

ROUND_S: Final = 1.5
"""How long the actors run before and after the restart of the node."""


class Report(NamedTuple):
    """`broken` has the first trace of each broken promise, and `calls` counts the successful calls of each kind."""

    broken: dict[str, str]
    calls: Counter[str]


def check(directory: Path, seeds: Iterable[int]) -> Report:
    """Make a run for each seed, and check the promises."""
    report = Report({}, Counter())
    for seed in seeds:
        history = run(directory / str(seed), seed)
        shutil.rmtree(directory / str(seed))
        report.calls.update(call.kind for call in history.calls if not call.error)
        for violation in violations(history):
            if violation.promise not in report.broken:
                trace = explain(history, violation)
                report.broken[violation.promise] = f"{trace}\nwith the seed {seed} and {history.options}"
    return report


def run(directory: Path, seed: int) -> History:
    """Return the history of one run."""
    rng = random.Random(seed)
    values: dict[tuple[str, str], float] = {
        (module, name): rng.randint(2, 3) for module, names in SIZES.items() for name in names
    }
    # The window must have room for more than the acknowledgements that are tracked beyond the checkpoint.
    values["model.delivery.delivery", "AHEAD_ITEMS"] = 12
    # Retention looks at a held stream again at once, and runs only when an actor calls it.
    values |= {("store.streams.retention_rounds", "HELD_S"): 0, ("store.retention", "INTERVAL_S"): 3_600}
    loop = SimLoop(rng)
    try:
        with virtual_time(loop), patched(values):
            history = loop.run_until_complete(_run(loop, directory, rng))
        assert not loop.errors, loop.errors
    except Exception as error:
        error.add_note(f"with the seed {seed}")
        raise
    finally:
        loop.close()
    return history


def _some_options(rng: random.Random) -> SubscriptionOptions:
    ordered = rng.random() < 0.7
    return SubscriptionOptions(
        ordered=ordered,
        strategy=rng.choice(("single", "round_robin", "by_stream")),
        ack_durability=rng.choice(("durable", "durable", "lazy")),
        checkpoint_interval_ms=50,
        max_in_flight=rng.choice((4, 50)),
        max_retries=ENDLESS_RETRIES if ordered and rng.random() < 0.4 else rng.choice((0, 1, 2, 10)),
        backoff_ms=rng.choice(((), (10, 200))),
        ack_timeout_ms=400,
        consumer_timeout_ms=800,
    )


async def _run(loop: SimLoop, directory: Path, rng: random.Random) -> History:
    clock = SimClock(loop, rng)
    dependencies = Dependencies(
        clock=clock, workers=lambda _name, threads: LateWorker(rng, threads), entropy=rng.randbytes
    )
    config = small(directory, commit_rows=rng.choice((2, 3, 20)), commit_interval_ms=rng.choice((20, 500)))
    history = History(_some_options(rng), clock.monotonic_ms)
    node = await Node.open(config, dependencies=dependencies)
    try:
        observer = Observer(node.store("main"), history)
        await observer.subscribe()
        for stream in STREAMS:
            await observer.append(stream)
        actors = Actors(observer, rng)
        await actors.run(ROUND_S)
        with history.record("restart"):
            await node.close()
            node = await Node.open(config, dependencies=dependencies)
        observer.store = node.store("main")
        await actors.run(ROUND_S)
        await come_to_rest(observer, actors.consumers, STREAMS, partial(asyncio.sleep, 0.3))
        await asyncio.sleep(
            MAX_DELAY_S + 1
        )  # Repeated losses are collected for so long before they are recorded.
        await observer.losses()
    finally:
        await node.close()
    return history
