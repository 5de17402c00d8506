"""Chooses the timestamps of events: the wall clock if it is trusted, else the last event's time plus the elapsed time.

A board may boot in 1970 or in 2106, so an event has two timestamps. `epoch_us` orders events and never decreases.
`reading_us` is the best estimate of when the event happened, and may go backwards when a clock is corrected.
`Times` calls them `order_us` and `time_us`. A `WallReading` has an `epoch_us` too, which is the unchecked clock.

- A clock reading is *plausible* if it lies within the 20 years after the build date.
- A plausible NTP reading is *trusted*. So is a reading that an operator approves through `allow`.
- A plausible hardware clock reading is trusted if it is not before the last event, and if the clock has jumped by at
  most 24 hours in total since this process first trusted it.
- While readings are untrusted, time follows the monotonic clock, and runs at most one second ahead of it in total.
- An empty store starts from any plausible reading, which is right in most containers, or else from the build date.
- `epoch_us` ignores a forward jump of more than 24 hours within one boot, because it could never be moved back. The
  first NTP reading is exempt, because a hardware clock without a battery can be far behind.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from shoal.base.clock import BUILD_EPOCH_US, WallReading

SLACK_US: Final = 1_000_000
JUMP_US: Final = 86_400_000_000
LIFETIME_US: Final = 20 * 365 * 86_400_000_000

APART_US: Final = 60_000_000
"""A warning is shown to the operator if two clocks differ by more than this."""

FIRST_US: Final = 1_793_491_200_000_000
"""2026-11-01, the date of shoal's first release, so no event is older. Unlike the build date, it never changes."""
LAST_US: Final = BUILD_EPOCH_US + LIFETIME_US


def happened_us(reading_us: int, epoch_us: int) -> int:
    """Return the wall clock time `reading_us` if it is plausible, or else the store's timestamp `epoch_us`.

    The first release of shoal stored wall clock times unchecked, so an old event may have a date such as 1970.
    """
    return reading_us if FIRST_US <= reading_us <= LAST_US else epoch_us


def capped_us(time_us: int, arrived_us: int, now_us: int | None, trusted_since_us: int = LAST_US) -> int:
    """Return the sender's timestamp `time_us`, capped at the event's arrival time `arrived_us`.

    The cap needs a trusted local clock. If the clock is not trusted, `now_us` is None and no cap applies. If the event
    arrived before the clock became trusted, the cap applies only to a timestamp that is still in the future.
    """
    # An event cannot happen after it arrives. Without the cap, an event that its sender dated years ahead would not
    # expire for years. But an arrival time from an untrusted clock may itself be too early, so it proves nothing.
    if now_us is not None and (time_us > now_us or arrived_us >= trusted_since_us):
        return min(time_us, arrived_us)
    return time_us


class ClockHistory(NamedTuple):
    """The state that is kept between readings of the wall clock.

    An offset is wall-clock time minus monotonic time, in microseconds. `anchor` is the offset of the first reading
    synchronised by NTP. Before NTP is available, it is the offset of the first trusted reading. `ceiling` is the
    largest offset allowed for an untrusted reading.
    """

    anchor: int | None = None
    synchronised: bool = False
    ceiling: int | None = None
    latest_us: int = LAST_US
    """The latest plausible time. An operator's approval can raise it."""


class Times(NamedTuple):
    """Two readings of the current time: `time_us` is the best estimate, and `order_us` is used to order events."""

    time_us: int
    order_us: int


def evaluate_reading(
    known: ClockHistory, reading: WallReading, monotonic_ms: int, last_us: int
) -> tuple[int, ClockHistory, bool]:
    """Judge a wall clock reading. Return the time to use, the updated `known`, and whether to trust the reading.

    `last_us` is the best estimate of when the store's last event happened, or 0 if the store is empty.
    """
    monotonic_us = monotonic_ms * 1000
    # The offset stays constant while the wall clock runs normally, and changes when that clock jumps.
    offset = reading.epoch_us - monotonic_us
    if _is_trusted(known, reading, offset, last_us):
        if known.anchor is None or (reading.quality == "ntp" and not known.synchronised):
            known = known._replace(anchor=offset, synchronised=reading.quality == "ntp")
        return reading.epoch_us, known._replace(ceiling=offset + SLACK_US), True
    # The reading is untrusted. Without an event or an earlier reading, there is no better time to continue from.
    if last_us <= 0 and known.ceiling is None:
        first_us = reading.epoch_us if _plausible(known, reading.epoch_us) else BUILD_EPOCH_US
        return first_us, known._replace(ceiling=first_us - monotonic_us + SLACK_US), False
    # With this offset, the current time would be that of the last event.
    last_event_offset = last_us - monotonic_us
    if known.ceiling is None:
        # This is the first reading of the process, so time continues from the last event.
        ceiling = last_event_offset + SLACK_US
    else:
        # A time that came from NTP or an operator is better evidence than the last event. Any other catches up with
        # that event. The slack is not added again, or a thousand appends could gain a thousand seconds.
        ceiling = known.ceiling if known.synchronised else max(known.ceiling, last_event_offset)
    # Follow the untrusted clock only within the second below `ceiling`. However far that clock jumps, it then moves the
    # time by at most a second. This matters because one event stamped in 2106 would keep `epoch_us` there for good.
    time_us = monotonic_us + min(max(offset, ceiling - SLACK_US), ceiling)
    return time_us, known._replace(ceiling=ceiling), False


def _plausible(known: ClockHistory, epoch_us: int) -> bool:
    return BUILD_EPOCH_US <= epoch_us <= known.latest_us


def _is_trusted(known: ClockHistory, reading: WallReading, offset: int, last_us: int) -> bool:
    if reading.quality == "unknown" or not _plausible(known, reading.epoch_us):
        return False
    if reading.quality == "ntp":
        return True
    return reading.epoch_us >= last_us and (known.anchor is None or abs(offset - known.anchor) <= JUMP_US)


Disagreement = Literal["order-ahead", "clock-not-believed"]
"""A clock problem to report to the operator.

`order-ahead`: new events get timestamps in the future, because a clock was once ahead and timestamps never decrease.
`clock-not-believed`: the node distrusts its system clock, so event times differ from that clock.
"""


def disagreement(times: Times, reading_us: int, latest_us: int) -> Disagreement | None:
    """Return the clock problem to report to the operator, or None. `latest_us` is the latest event's `epoch_us`."""
    # Here, `reading_us` is what the system clock shows, unchecked.
    if abs(reading_us - times.time_us) > APART_US:
        return "clock-not-believed"
    return "order-ahead" if latest_us - times.time_us > APART_US else None


class EventTime:
    """Applies `evaluate_reading` to each clock reading of a process, and keeps the state between readings."""

    def __init__(self) -> None:
        self._known = ClockHistory()
        self.trusted = False
        """Whether the last reading of the clock was trusted."""
        self.skipped_us = 0
        """How far the last stamp was ahead of the time that the events and unsynchronised stamps before it imply."""
        self._unsynchronised: tuple[int, int] | None = None
        """The last stamp and its monotonic time in milliseconds, unless it came from a synchronised clock."""
        self.disagreement: Disagreement | None = None
        """The clock problem, if any, that was found when this node proposed its latest entry."""

    @property
    def is_synchronised(self) -> bool:
        """Whether the last stamp came from a synchronised clock."""
        return self._unsynchronised is None

    def stamp(self, reading: WallReading, monotonic_ms: int, last_us: int) -> Times:
        """Return the timestamps for events that are appended now.

        `last_us` is the time of the store's last event, or 0 in an empty store. A later call may return an earlier
        time. The state machine keeps the stored timestamps (`epoch_us`) from decreasing.
        """
        time_us, self._known, self.trusted = evaluate_reading(self._known, reading, monotonic_ms, last_us)
        # This process has seen the time pass since its last stamp, unless another leader has stamped in between.
        previous_us, previous_ms = self._unsynchronised or (0, 0)
        known_us = (
            previous_us + (monotonic_ms - previous_ms) * 1000 if previous_us == last_us > 0 else last_us
        )
        self.skipped_us = max(0, time_us - known_us)
        self._unsynchronised = None if reading.quality == "ntp" and self.trusted else (time_us, monotonic_ms)
        # This is what the clock would show if it had not jumped since the reading that set `anchor`.
        expected_us = monotonic_ms * 1000 + (self._known.anchor or 0)
        jumped = self._known.anchor is not None and time_us - expected_us > JUMP_US
        return Times(time_us, expected_us if jumped else time_us)

    def allow(self, reading: WallReading, monotonic_ms: int) -> None:
        """Trust a wall clock reading that an operator has confirmed, and use it as the baseline for later readings."""
        offset = reading.epoch_us - monotonic_ms * 1000
        latest_us = max(self._known.latest_us, reading.epoch_us + LIFETIME_US)
        self._known = ClockHistory(offset, synchronised=True, ceiling=offset + SLACK_US, latest_us=latest_us)
