"""Deliberate faults in delivery, each with the promise that some run must find broken."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final
from unittest import mock

from shoal.model.delivery import leases
from shoal.model.delivery.stored_events import StoredEvents
from shoal.store.subscriptions.dead_letters import DeadLetters
from tests.support.promises.mutants import MUTANTS as SEARCHED
from tests.support.simulation.failing_streams.runs import check

RUNS: Final = 150
FIRST_SEEDS: Final = {
    "a crash is blamed on the lowest position": 47,
    "a position covers what was sent later": 8,
}
"""Few runs show these faults, so the search begins with one that is known to."""


async def _drop_nothing(*_arguments: Any) -> None:
    pass


MUTANTS: Final = {
    **{
        name: (promise, SEARCHED[name])
        for name, promise in (
            ("retries always go first", "healthy stream starves"),
            ("retries always go last", "retry starves"),
            ("a position covers what was sent later", "lost"),
            ("a head releases nothing", "parked"),
            ("the lag leaves out replays", "lost"),
        )
    },
    "failing events stay in the window": (
        "healthy stream starves",
        (StoredEvents, "make_room", lambda *_: None),
    ),
    "a crash is blamed on the lowest position": (
        "failing",
        (leases, "order_of_delivery", lambda item: item.position),
    ),
    "a reset keeps the stored events": ("repeat", (DeadLetters, "drop_replays", _drop_nothing)),
}


def is_found(directory: Path, mutant: str) -> bool:
    """Return whether one of some runs finds the mutant's promise broken."""
    promise, patch = MUTANTS[mutant]
    first = FIRST_SEEDS.get(mutant, 0)
    with mock.patch.object(*patch):
        return any(promise in check(directory, [seed]).broken for seed in range(first, first + RUNS))
