"""Tests how nodes choose the most reliable clock in the cluster, and pass its time to each other."""

from __future__ import annotations

import pytest

from shoal.base.clock import BUILD_EPOCH_US, Quality
from shoal.errors import InvalidRequest
from shoal.model.time.event_time import LAST_US
from shoal.model.time.shared_time import HOPS_MAX, LIVE_MS, TRIP_MS_MAX, BoardTime, KnownTime, TimeMessage
from shoal.node.shared_clock import SharedClock
from shoal.testing.clock import START_US, FakeClock

DAY_US = 86_400_000_000
YEAR_US = 365 * DAY_US
TRIP_MS = 20
NEAR_US = 50_000
"""The tolerance for a time received from another node, which network delays make inexact."""


class Nodes:
    """Simulated nodes, each with its own clock. The nodes listed in `up` exchange their time once a second."""

    def __init__(self, **clocks: tuple[int, Quality]) -> None:
        self.machines = {
            name: FakeClock(epoch_us, quality, monotonic_ms=1_000_000 * number)
            for number, (name, (epoch_us, quality)) in enumerate(clocks.items())
        }
        self.clocks = {name: SharedClock(machine, name) for name, machine in self.machines.items()}
        self.up = list(clocks)
        self.partitions: set[frozenset[str]] = set()

    def run_s(self, seconds: int) -> None:
        for _ in range(seconds):
            self._advance(1000 - TRIP_MS // 2)
            messages = {name: self.clocks[name].time_message() for name in self.up}
            self._advance(TRIP_MS // 2)
            for name in self.up:
                for other in self.up:
                    if other != name and frozenset((name, other)) not in self.partitions:
                        self.clocks[name].receive(other, messages[other], TRIP_MS)

    def _advance(self, ms: int) -> None:
        for machine in self.machines.values():
            machine.advance(ms)

    def restart(self, name: str, epoch_us: int = 0) -> None:
        """Restart a node. Its wall clock is reset, and its in-memory state is lost."""
        self.machines[name] = FakeClock(epoch_us, "unknown")
        self.clocks[name] = SharedClock(self.machines[name], name)

    def error_us(self, name: str, right_us: int) -> int:
        return abs(self.clocks[name].wall().epoch_us - right_us)

    def source(self, name: str) -> str:
        return self.clocks[name].time_message().source


def test_a_node_without_a_clock_takes_the_time_of_a_synchronised_node() -> None:
    nodes = Nodes(a=(START_US, "ntp"), b=(0, "unknown"), c=(START_US - 9 * DAY_US, "rtc"))
    assert nodes.clocks["b"].wall() == (0, "unknown")
    nodes.run_s(1)
    for name in ("b", "c"):
        assert nodes.error_us(name, START_US + 1_000_000) < NEAR_US
        assert nodes.clocks[name].wall().quality == "ntp"
        assert nodes.source(name) == "peer"
    assert nodes.clocks["a"].wall().epoch_us == START_US + 1_000_000


def test_one_wrong_clock_is_ignored_while_most_synchronised_clocks_agree() -> None:
    for wrong_us in (START_US + YEAR_US, START_US - 20 * DAY_US):
        nodes = Nodes(
            a=(START_US, "ntp"),
            b=(wrong_us, "ntp"),
            c=(START_US + 500, "ntp"),
            d=(0, "unknown"),
            e=(0, "rtc"),
        )
        nodes.run_s(30)
        assert nodes.error_us("d", START_US + 30_000_000) < NEAR_US
        assert nodes.error_us("e", START_US + 30_000_000) < NEAR_US


def test_the_time_source_stays_the_same_while_the_others_agree() -> None:
    nodes = Nodes(a=(START_US, "ntp"), b=(START_US, "ntp"), c=(START_US, "ntp"), d=(0, "unknown"))
    taken: list[KnownTime] = []
    nodes.clocks["d"]._save = taken.append
    for second in range(30):
        # Rotate the three clocks' errors, so that a different node has the median time each second.
        for number, name in enumerate("abc"):
            error_us = 3_000 * ((second + number) % 3)
            nodes.machines[name].set_wall(START_US + second * 1_000_000 + error_us)
        nodes.run_s(1)
    assert len(taken) == 1
    nodes.machines[taken[0].known_by].set_wall(START_US + DAY_US)
    nodes.run_s(5)
    assert [known.known_by == taken[0].known_by for known in taken] == [True, False]
    assert nodes.error_us("d", START_US + 35_000_000) < NEAR_US


def test_a_time_set_on_one_node_reaches_all_and_its_echo_is_ignored() -> None:
    nodes = Nodes(a=(0, "unknown"), b=(0, "unknown"), c=(START_US - DAY_US, "rtc"))
    nodes.run_s(3)
    assert nodes.clocks["b"].wall() == (3_000_000, "unknown")
    nodes.clocks["b"].set_time(START_US)
    nodes.run_s(60)
    assert nodes.clocks["b"].wall().epoch_us == START_US + 60_000_000
    assert [nodes.source(name) for name in "abc"] == ["peer", "told", "peer"]
    assert max(nodes.error_us(name, START_US + 60_000_000) for name in "ac") < NEAR_US
    assert {each.known_by for each in nodes.clocks["a"].node_times().values()} == {"b"}


def test_a_node_whose_time_was_set_recovers_it_from_peers_after_a_restart() -> None:
    nodes = Nodes(a=(0, "unknown"), b=(0, "unknown"))
    nodes.clocks["a"].set_time(START_US)
    nodes.run_s(5)
    nodes.restart("a")
    nodes.run_s(5)
    assert nodes.error_us("a", START_US + 10_000_000) < NEAR_US


def test_a_time_set_later_replaces_an_earlier_one_on_every_node() -> None:
    nodes = Nodes(a=(0, "unknown"), b=(0, "unknown"), c=(0, "unknown"))
    nodes.clocks["a"].set_time(START_US + YEAR_US)  # The operator's clock was wrong.
    nodes.run_s(60)
    nodes.clocks["b"].set_time(START_US)
    nodes.run_s(10)
    assert max(nodes.error_us(name, START_US + 10_000_000) for name in "abc") < NEAR_US
    clock = nodes.clocks["c"]  # The time set on b must also be the time that c would use to order new events.
    assert (
        clock.event_time.stamp(clock.wall(), clock.monotonic_ms(), START_US).order_us == clock.wall().epoch_us
    )


@pytest.mark.slow
def test_synchronised_time_replaces_a_manual_time_and_is_held_when_sync_is_lost() -> None:
    nodes = Nodes(a=(0, "unknown"), b=(0, "unknown"), c=(0, "unknown"))
    nodes.clocks["a"].set_time(START_US + DAY_US)
    nodes.run_s(10)
    nodes.machines["b"].set_wall(START_US, "ntp")
    nodes.run_s(10)
    assert max(nodes.error_us(name, START_US + 10_000_000) for name in "abc") < NEAR_US
    nodes.machines["b"].set_wall(7, "unknown")
    nodes.run_s(3600)
    assert max(nodes.error_us(name, START_US + 3_610_000_000) for name in "abc") < NEAR_US
    assert nodes.source("b") == "held"
    nodes.restart("c")
    nodes.run_s(2)
    assert nodes.error_us("c", START_US + 3_612_000_000) < NEAR_US


def test_forwarded_time_ages_after_the_synchronised_node_is_gone() -> None:
    nodes = Nodes(a=(START_US, "ntp"), b=(0, "unknown"), c=(0, "unknown"), d=(0, "unknown"))
    # Only the links a-b, b-c and c-d remain.
    nodes.partitions = {frozenset("ac"), frozenset("ad"), frozenset("bd")}
    nodes.run_s(10)
    assert [nodes.clocks[name].time_message().hops for name in "abcd"] == [0, 1, 2, 3]
    nodes.up.remove("a")
    nodes.run_s(10 * LIVE_MS // 1000)
    assert all(nodes.clocks[name].time_message().age_s * 1000 > LIVE_MS for name in "bcd")
    # Node a's time is now outdated, so a time set by an operator overrides it.
    nodes.clocks["d"].set_time(START_US + DAY_US)
    nodes.run_s(5)
    assert nodes.error_us("b", START_US + DAY_US + 5_000_000) < NEAR_US


@pytest.mark.parametrize(
    ("message", "trip_ms"),
    [
        (TimeMessage(START_US, "ntp", "b"), TRIP_MS_MAX + 1),
        (TimeMessage(START_US, "ntp", "b", hops=HOPS_MAX), 1),
        (TimeMessage(START_US, "ntp", "b", hops=-1), 1),
        (TimeMessage(START_US, "ntp", "b", age_s=-1), 1),
        (TimeMessage(START_US, "rtc"), 1),
        (TimeMessage(BUILD_EPOCH_US - 1, "ntp", "b"), 1),
        (TimeMessage(LAST_US + 1, "ntp", "b"), 1),
        (TimeMessage(2**80, "ntp", "b"), 1),
        (TimeMessage(-1, "ntp", "b"), 1),
    ],
)
def test_an_implausible_time_message_is_ignored(message: TimeMessage, trip_ms: int) -> None:
    clock = SharedClock(FakeClock(5, "unknown"), "a")
    clock.receive("b", message, trip_ms)
    assert clock.wall() == (5, "unknown")
    assert clock.node_times()["a"].source == "unknown"


def test_a_time_source_of_a_later_release_is_shown_as_unknown() -> None:
    clock = SharedClock(FakeClock(5, "unknown"), "a")
    clock.receive("b", TimeMessage(START_US, "atomic", "b"), 2)
    found = clock.node_times()["b"]
    assert (found.source, found.time_us) == ("unknown", START_US + 1000)
    assert clock.wall().epoch_us == START_US + 1000


def test_a_manual_time_is_refused_if_implausible_and_ignored_if_synchronised() -> None:
    machine = FakeClock(5, "unknown")
    clock = SharedClock(machine, "a")
    for wrong_us in (0, LAST_US + 1):
        with pytest.raises(InvalidRequest):
            clock.set_time(wrong_us)
    machine.set_wall(START_US, "ntp")
    clock.set_time(START_US + DAY_US)
    assert clock.wall() == (START_US, "ntp")
    machine.set_wall(START_US, "rtc")
    assert clock.wall() == (START_US, "rtc")


def test_reading_the_time_status_changes_nothing() -> None:
    machine = FakeClock(START_US, "ntp")
    clock = SharedClock(machine, "a")
    assert clock.node_times()["a"] == BoardTime(START_US, "ntp", "a")
    machine.set_wall(START_US + DAY_US, "rtc")
    assert clock.wall() == (START_US + DAY_US, "rtc")
