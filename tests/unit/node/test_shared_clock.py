"""The time that boards tell each other: who is believed, and how it spreads."""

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
"""What round trips may make of a time that is passed on."""


class Boards:
    """Boards that ask each other for the time once a second, those that are `up`; each has its own monotonic clock."""

    def __init__(self, **clocks: tuple[int, Quality]) -> None:
        self.machines = {
            name: FakeClock(epoch_us, quality, monotonic_ms=1_000_000 * number)
            for number, (name, (epoch_us, quality)) in enumerate(clocks.items())
        }
        self.clocks = {name: SharedClock(machine, name) for name, machine in self.machines.items()}
        self.up = list(clocks)
        self.apart: set[frozenset[str]] = set()

    def pass_s(self, seconds: int) -> None:
        for _ in range(seconds):
            self._advance(1000 - TRIP_MS // 2)
            said = {name: self.clocks[name].time_message() for name in self.up}
            self._advance(TRIP_MS // 2)
            for name in self.up:
                for other in self.up:
                    if other != name and frozenset((name, other)) not in self.apart:
                        self.clocks[name].receive(other, said[other], TRIP_MS)

    def _advance(self, ms: int) -> None:
        for machine in self.machines.values():
            machine.advance(ms)

    def restart(self, name: str, epoch_us: int = 0) -> None:
        """The machine has lost its time, and the process what it knew."""
        self.machines[name] = FakeClock(epoch_us, "unknown")
        self.clocks[name] = SharedClock(self.machines[name], name)

    def off_us(self, name: str, right_us: int) -> int:
        return abs(self.clocks[name].wall().epoch_us - right_us)

    def source(self, name: str) -> str:
        return self.clocks[name].time_message().source


def test_a_board_without_a_clock_takes_the_time_of_one_that_is_synchronised() -> None:
    boards = Boards(a=(START_US, "ntp"), b=(0, "unknown"), c=(START_US - 9 * DAY_US, "rtc"))
    assert boards.clocks["b"].wall() == (0, "unknown")
    boards.pass_s(1)
    for name in ("b", "c"):
        assert boards.off_us(name, START_US + 1_000_000) < NEAR_US
        assert boards.clocks[name].wall().quality == "ntp"
        assert boards.source(name) == "peer"
    assert boards.clocks["a"].wall().epoch_us == START_US + 1_000_000


def test_one_wrong_board_moves_nobody_while_most_synchronised_ones_agree() -> None:
    for wrong_us in (START_US + YEAR_US, START_US - 20 * DAY_US):
        boards = Boards(
            a=(START_US, "ntp"),
            b=(wrong_us, "ntp"),
            c=(START_US + 500, "ntp"),
            d=(0, "unknown"),
            e=(0, "rtc"),
        )
        boards.pass_s(30)
        assert boards.off_us("d", START_US + 30_000_000) < NEAR_US
        assert boards.off_us("e", START_US + 30_000_000) < NEAR_US


def test_who_gives_the_time_stays_the_same_while_others_agree() -> None:
    boards = Boards(a=(START_US, "ntp"), b=(START_US, "ntp"), c=(START_US, "ntp"), d=(0, "unknown"))
    taken: list[KnownTime] = []
    boards.clocks["d"].on_new = taken.append
    for second in range(30):
        for number, name in enumerate("abc"):  # each is the middle one in its turn
            off_us = 3_000 * ((second + number) % 3)
            boards.machines[name].set_wall(START_US + second * 1_000_000 + off_us)
        boards.pass_s(1)
    assert len(taken) == 1
    boards.machines[taken[0].known_by].set_wall(START_US + DAY_US)
    boards.pass_s(5)
    assert [known.known_by == taken[0].known_by for known in taken] == [True, False]
    assert boards.off_us("d", START_US + 35_000_000) < NEAR_US


def test_what_one_board_is_told_all_know_and_no_echo_moves_it() -> None:
    boards = Boards(a=(0, "unknown"), b=(0, "unknown"), c=(START_US - DAY_US, "rtc"))
    boards.pass_s(3)
    assert boards.clocks["b"].wall() == (3_000_000, "unknown")
    boards.clocks["b"].tell(START_US)
    boards.pass_s(60)
    assert boards.clocks["b"].wall().epoch_us == START_US + 60_000_000
    assert [boards.source(name) for name in "abc"] == ["peer", "told", "peer"]
    assert max(boards.off_us(name, START_US + 60_000_000) for name in "ac") < NEAR_US
    assert {each.known_by for each in boards.clocks["a"].boards().values()} == {"b"}


def test_a_board_that_was_told_the_time_gets_it_back_from_others_after_it_was_off() -> None:
    boards = Boards(a=(0, "unknown"), b=(0, "unknown"))
    boards.clocks["a"].tell(START_US)
    boards.pass_s(5)
    boards.restart("a")
    boards.pass_s(5)
    assert boards.off_us("a", START_US + 10_000_000) < NEAR_US


def test_what_is_told_later_replaces_what_was_told_before_on_any_board() -> None:
    boards = Boards(a=(0, "unknown"), b=(0, "unknown"), c=(0, "unknown"))
    boards.clocks["a"].tell(START_US + YEAR_US)  # the laptop's clock was wrong
    boards.pass_s(60)
    boards.clocks["b"].tell(START_US)
    boards.pass_s(10)
    assert max(boards.off_us(name, START_US + 10_000_000) for name in "abc") < NEAR_US
    clock = boards.clocks["c"]  # and the order of events on the board that may lead next goes with it
    assert (
        clock.event_time.stamp(clock.wall(), clock.monotonic_ms(), START_US).order_us == clock.wall().epoch_us
    )


def test_synchronised_time_replaces_what_was_told_and_stays_when_it_is_lost() -> None:
    boards = Boards(a=(0, "unknown"), b=(0, "unknown"), c=(0, "unknown"))
    boards.clocks["a"].tell(START_US + DAY_US)
    boards.pass_s(10)
    boards.machines["b"].set_wall(START_US, "ntp")
    boards.pass_s(10)
    assert max(boards.off_us(name, START_US + 10_000_000) for name in "abc") < NEAR_US
    boards.machines["b"].set_wall(7, "unknown")
    boards.pass_s(3600)
    assert max(boards.off_us(name, START_US + 3_610_000_000) for name in "abc") < NEAR_US
    assert boards.source("b") == "held"
    boards.restart("c")
    boards.pass_s(2)
    assert boards.off_us("c", START_US + 3_612_000_000) < NEAR_US


def test_a_synchronised_board_that_is_gone_is_not_synchronised_for_ever_by_hearsay() -> None:
    boards = Boards(a=(START_US, "ntp"), b=(0, "unknown"), c=(0, "unknown"), d=(0, "unknown"))
    boards.apart = {frozenset("ac"), frozenset("ad"), frozenset("bd")}  # a chain
    boards.pass_s(10)
    assert [boards.clocks[name].time_message().hops for name in "abcd"] == [0, 1, 2, 3]
    boards.up.remove("a")
    boards.pass_s(10 * LIVE_MS // 1000)
    assert all(boards.clocks[name].time_message().age_s * 1000 > LIVE_MS for name in "bcd")
    boards.clocks["d"].tell(START_US + DAY_US)  # what is told now counts for more
    boards.pass_s(5)
    assert boards.off_us("b", START_US + DAY_US + 5_000_000) < NEAR_US


@pytest.mark.parametrize(
    ("word", "trip_ms"),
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
def test_what_cannot_be_right_is_not_taken(word: TimeMessage, trip_ms: int) -> None:
    clock = SharedClock(FakeClock(5, "unknown"), "a")
    clock.receive("b", word, trip_ms)
    assert clock.wall() == (5, "unknown")
    assert clock.boards()["a"].source == "unknown"


def test_a_word_of_a_later_release_is_shown_as_unknown() -> None:
    clock = SharedClock(FakeClock(5, "unknown"), "a")
    clock.receive("b", TimeMessage(START_US, "atomic", "b"), 2)
    found = clock.boards()["b"]
    assert (found.source, found.time_us) == ("unknown", START_US + 1000)
    assert clock.wall().epoch_us == START_US + 1000


def test_a_person_is_not_believed_what_cannot_be_and_a_synchronised_clock_knows_better() -> None:
    machine = FakeClock(5, "unknown")
    clock = SharedClock(machine, "a")
    for wrong_us in (0, LAST_US + 1):
        with pytest.raises(InvalidRequest):
            clock.tell(wrong_us)
    machine.set_wall(START_US, "ntp")
    clock.tell(START_US + DAY_US)
    assert clock.wall() == (START_US, "ntp")
    machine.set_wall(START_US, "rtc")
    assert clock.wall() == (START_US, "rtc")


def test_whoever_looks_at_the_time_changes_nothing() -> None:
    machine = FakeClock(START_US, "ntp")
    clock = SharedClock(machine, "a")
    assert clock.boards()["a"] == BoardTime(START_US, "ntp", "a")
    machine.set_wall(START_US + DAY_US, "rtc")
    assert clock.wall() == (START_US + DAY_US, "rtc")
