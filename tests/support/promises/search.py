"""Tries every sequence of steps in a `World`, up to a number of disturbances, and checks the promises in each state.

A store cannot be copied, so each step is tried on a new one that has repeated the steps before it.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from hashlib import blake2b
from math import inf
from typing import Final

from tests.support.promises.checker import violations
from tests.support.promises.outage import PASSES
from tests.support.promises.thresholds import patched
from tests.support.promises.traces import explain
from tests.support.promises.world import DISTURBANCES, STATE_DISTURBANCES, Setting, World
from tests.support.simulation.sim_loop import SimLoop

TINY: Final = {
    ("store.subscriptions.parked", "REPLAY_ROWS"): 1,
    ("model.delivery.settlement", "SETTLED_AHEAD"): 0,
}

Path = tuple[str, ...]

APPENDED: Final = ("append",) * 3
FAILED_TWICE: Final = ("append", *("pull: x 1", "retry: x", "timeout") * 2)
REMOVALS: Final = ("scavenge", "retention", "delete")
QUICK: Final[dict[str, tuple[Setting, tuple[str, ...], Path]]] = {
    "position": (
        Setting(events="ab"),
        ("through",),
        ("append", "append", "pull: x 2", "retry: x", "timeout", "pull more: x"),
    ),
    "head": (
        Setting(events="aa"),
        ("replay one", "discard one"),
        ("append", "append", "pull: x 2", "park: x"),
    ),
    "removal": (Setting(), ("delete", "forced delete", "force"), APPENDED),
    "parked": (Setting(events="aa"), REMOVALS, ("append", "append", "pull: x 1", "park: x")),
    "absence": (Setting(events="aa"), REMOVALS, ("append", "append", "season")),
    "projection": (Setting(events="aaa"), REMOVALS, ("append", "report", "append", "append")),
    "classes": (
        Setting(events="aaa"),
        REMOVALS,
        ("append", "save: A/1()", "append", "save: B/1()", "append"),
    ),
    "replay": (Setting(), ("retry", "park", "scavenge"), (*APPENDED, "pull: x 3", "park last: x", "replay")),
    "outage": (Setting(events="ab", endless=True, outage="retry"), ("discard", "failover"), FAILED_TWICE),
    "handover": (Setting("xy", "aa"), ("retry", "timeout", "failover"), ("append", "append", "pull: x 2")),
}
"""The searches of `make test`. Each has a setting, the kinds of its one disturbance, and its first steps."""


@dataclass
class Report:
    """The result of a search. `broken` has the first trace that was found for each broken promise."""

    states: int = 0
    is_complete: bool = True
    broken: dict[str, str] = field(default_factory=dict)


def search(
    setting: Setting,
    disturbances: int,
    kinds: Collection[str] = DISTURBANCES,
    *,
    start: Path = (),
    most_states: float = inf,
) -> Report:
    """Visit the states that follow the steps in `start`, with up to so many `disturbances` of these `kinds`.

    States with fewer disturbances come first, and among those the nearest, so that traces are short.
    """
    report = Report()
    seen: set[bytes] = set()
    paths = [deque([start]), *(deque[Path]() for _ in range(disturbances))]
    with patched({("model.delivery.turns", "PASSES"): PASSES, **(TINY if setting.tiny else {})}):
        for used, queue in enumerate(paths):
            while queue and report.states < most_states:
                path = queue.popleft()
                for step in _run(setting, path, seen, report):
                    kind = step.partition(":")[0]
                    if kind not in (*DISTURBANCES, *STATE_DISTURBANCES):
                        queue.append((*path, step))
                    elif kind in kinds and used < disturbances:
                        paths[used + 1].append((*path, step))
    report.is_complete = not any(paths)
    return report


def _run(setting: Setting, path: Path, seen: set[bytes], report: Report) -> list[str]:
    loop = SimLoop(random.Random(0))
    try:
        steps = loop.run_until_complete(_visit(setting, path, seen, report))
        assert not loop.errors, loop.errors
    except Exception as error:
        error.add_note(f"{setting} after the steps {path}")
        raise
    finally:
        loop.close()
    return steps


async def _visit(setting: Setting, path: Path, seen: set[bytes], report: Report) -> list[str]:
    """Check the state at the end of `path`, unless it is known. Returns the steps that are worth trying from there."""
    world = World(setting)
    await world.begin()
    for step in path:
        await world.take(step)
    state = blake2b((await world.state()).encode(), digest_size=16).digest()
    if state in seen:
        return []
    seen.add(state)
    report.states += 1
    steps = [*world.steps()]
    await world.finish()
    found = violations(world.history)
    for violation in found:
        if violation.promise not in report.broken:
            trace = explain(world.history, violation)
            report.broken[violation.promise] = f"{trace}\nin state {report.states} of {setting}, after {path}"
    return [] if found else steps
