"""Tests when a leader gives way to a fitter node, and when it stays."""

from __future__ import annotations

from typing import Any

import pytest

from shoal.cluster.handover import REMEMBERED_MS, Handover
from shoal.peers.fitness import Fitness

QUICK = Fitness(10)


class Leader:
    def __init__(self) -> None:
        self.now_ms = 0
        self.handover = Handover(0)

    def run(
        self, ticks: int, others: dict[str, Fitness | None], tick_ms: int = 1_000, **own: Any
    ) -> list[str]:
        """Return the successors that are chosen in that many ticks."""
        chosen = []
        for _ in range(ticks):
            self.now_ms += tick_ms
            self.handover.tick(self.now_ms, **{"trip_ms": 1} | own)
            chosen.append(self.handover.successor(others))
        return [name for name in chosen if name]


@pytest.mark.parametrize(
    "own",
    [{"trip_ms": 600}, {"sync_ms": 600}, {"database_wait_ms": 4_000}, {"tick_ms": 2_000}, {"unreached": 1}],
    ids=str,
)
def test_a_leader_that_stays_unfit_chooses_the_fittest_node_once(own: dict[str, int]) -> None:
    others = {"b": Fitness(100), "c": QUICK, "d": None}
    assert Leader().run(9, others, **own) == ["c"]


@pytest.mark.parametrize(
    ("own", "other"),
    [
        ({"trip_ms": 400}, QUICK),
        ({"database_wait_ms": 3_000}, QUICK),
        ({"sync_ms": 2_000}, Fitness(600)),
        ({"sync_ms": 2_000}, None),
        ({"unreached": 1}, Fitness(10, 1)),
        ({"unreached": 1}, Fitness(600)),
    ],
    ids=str,
)
def test_a_leader_stays_unless_another_node_is_clearly_fitter(
    own: dict[str, int], other: Fitness | None
) -> None:
    assert Leader().run(60, {"b": other}, **own) == []


def test_a_leader_outlasts_short_troubles() -> None:
    leader = Leader()
    for _ in range(10):
        assert leader.run(4, {"b": QUICK}, trip_ms=3_000, unreached=0) == []
        assert leader.run(5, {"b": QUICK}) == []
        assert leader.run(4, {"b": QUICK}, unreached=1) == []
        assert leader.run(5, {"b": QUICK}) == []


def test_a_leader_whose_successor_does_not_take_over_tries_again_after_a_pause() -> None:
    assert Leader().run(30, {"b": QUICK}, sync_ms=2_000) == ["b", "b"]


def test_a_node_that_was_slow_as_the_leader_does_not_look_quick_as_a_follower() -> None:
    leader = Leader()
    assert leader.run(9, {"b": QUICK}, trip_ms=2_000) == ["b"]
    leader.run(60, {})
    assert leader.handover.fitness == Fitness(2_000)
    leader.run(REMEMBERED_MS // 1_000, {})
    assert leader.handover.fitness == Fitness(1)
