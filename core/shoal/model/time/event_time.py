"""The time of events: the wall clock if it is trusted, otherwise the time that has passed since the last event.

A board may start in 1970, in the year of its image, or in 2106, and a clock may be wrong for an hour. So an event has
two times. `epoch_us` gives the order and never decreases, whatever any clock did. The entry and the event also store
when the event happened, as far as is known (`reading_us`); this may go back when a clock is corrected.

- A reading is **trusted** if it lies between the build date and 20 years after it, and
  - its quality is `ntp`; synchronised time replaces every earlier assumption, or
  - its quality is `rtc`, it is not before the last event, and it agrees within 24 hours with the first trusted reading
  of this process plus the monotonic time since. So many small jumps cannot add up to more than 24 hours.
- After any other reading, time advances by the monotonic time that has passed, and by at most one second more in all.
The second is not granted for each event, because a thousand appends in a second would then gain a thousand seconds.
- In an empty store there is no last event. An untrusted reading within the 20 years is used then, because nothing
better is known and it is right in most containers. Otherwise the time is the build date.
- `epoch_us` does not follow a jump of more than 24 hours ahead within one boot, because it could never come back. It
does so when synchronised time replaces that of a hardware clock, which without a battery has the time of the last
shutdown.
- An operator who knows that a reading is right calls `allow`.

All state is relative to the monotonic clock (offset = epoch - monotonic), which never jumps.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from shoal.base.clock import BUILD_EPOCH_US, WallReading

SLACK_US: Final = 1_000_000
JUMP_US: Final = 86_400_000_000
LIFETIME_US: Final = 20 * 365 * 86_400_000_000

APART_US: Final = 60_000_000
"""Clocks that differ by more than this are reported."""

FIRST_US: Final = 1_793_491_200_000_000
"""2026-11-01. No event is older, because shoal was first released then. Unlike the build date, this never changes."""
LAST_US: Final = BUILD_EPOCH_US + LIFETIME_US


def happened_us(reading_us: int, epoch_us: int) -> int:
    """When an event happened, as far as is known: the stored reading, or `epoch_us` if the reading cannot be right.

    The first release stored the leader's clock unchecked, even if it said 1970.
    """
    return reading_us if FIRST_US <= reading_us <= LAST_US else epoch_us


def capped_us(time_us: int, arrived_us: int, now_us: int | None, trusted_since_us: int = LAST_US) -> int:
    """The time of an event, or its arrival if the time is later than that by a trusted clock.

    `now_us` is the current time, or None if the clock is not trusted. Events do not record how good the clock was at
    their arrival, and a sender may have known the time better than the board. So the arrival counts only if the clock
    has been trusted since then, or if the event's time is still in the future and therefore cannot be right.
    """
    if now_us is not None and (time_us > now_us or arrived_us >= trusted_since_us):
        return min(time_us, arrived_us)
    return time_us


class Known(NamedTuple):
    """The state that is kept between clock readings. Offsets are epoch minus monotonic time, in microseconds.

    `anchor` is the offset of the first trusted reading, or of the first `synchronised` one if there was any. `ceiling`
    is the offset of the latest time that an untrusted reading may lead to. Both are None before the first reading.
    """

    anchor: int | None = None
    synchronised: bool = False
    ceiling: int | None = None
    latest_us: int = LAST_US


class Times(NamedTuple):
    """The current time as far as is known, and the current time for ordering events."""

    time_us: int
    order_us: int


def evaluate_reading(
    known: Known, reading: WallReading, monotonic_ms: int, last_us: int
) -> tuple[int, Known, bool]:
    """Return the current time, the new state, and whether the reading is trusted.

    `last_us` is when the last event happened, as far as is known, or 0 in an empty store.
    """
    now_us = monotonic_ms * 1000
    offset = reading.epoch_us - now_us
    if _is_trusted(known, reading, offset, last_us):
        if known.anchor is None or (reading.quality == "ntp" and not known.synchronised):
            known = known._replace(anchor=offset, synchronised=reading.quality == "ntp")
        return reading.epoch_us, known._replace(ceiling=offset + SLACK_US), True
    if last_us <= 0 and known.ceiling is None:
        first_us = reading.epoch_us if _plausible(known, reading.epoch_us) else BUILD_EPOCH_US
        return first_us, known._replace(ceiling=first_us - now_us + SLACK_US), False
    reached = last_us - now_us
    if known.ceiling is None:
        ceiling = reached + SLACK_US
    else:  # once known, synchronised time takes precedence over event times from other nodes
        ceiling = known.ceiling if known.synchronised else max(known.ceiling, reached)
    time_us = now_us + min(max(offset, ceiling - SLACK_US), ceiling)
    return time_us, known._replace(ceiling=ceiling), False


def _plausible(known: Known, epoch_us: int) -> bool:
    return BUILD_EPOCH_US <= epoch_us <= known.latest_us


def _is_trusted(known: Known, reading: WallReading, offset: int, last_us: int) -> bool:
    if reading.quality == "unknown" or not _plausible(known, reading.epoch_us):
        return False
    if reading.quality == "ntp":
        return True
    return reading.epoch_us >= last_us and (known.anchor is None or abs(offset - known.anchor) <= JUMP_US)


Disagreement = Literal["order-ahead", "clock-not-believed"]
"""`order-ahead`: events are ordered by a time in the future, because a clock was ahead.

`clock-not-believed`: events get another time than the clock shows.
"""


def disagreement(times: Times, reading_us: int, latest_us: int) -> Disagreement | None:
    """What the operator should know about the clock, if anything. `latest_us` is the `epoch_us` of the latest event."""
    if abs(reading_us - times.time_us) > APART_US:
        return "clock-not-believed"
    return "order-ahead" if latest_us - times.time_us > APART_US else None


class EventTime:
    """Applies `evaluate_reading` to each reading of one process, and keeps its state."""

    def __init__(self) -> None:
        self._known = Known()
        self.trusted = False
        """Whether the last reading was trusted."""
        self.disagreement: Disagreement | None = None
        """What was wrong with the clock at the last entry that this node proposed."""

    def stamp(self, reading: WallReading, monotonic_ms: int, last_us: int) -> Times:
        """The times for events that are appended now; `last_us` is as in `evaluate_reading`.

        Both may be earlier than those of previous events. The state machine makes sure that `epoch_us` increases.
        """
        time_us, self._known, self.trusted = evaluate_reading(self._known, reading, monotonic_ms, last_us)
        steady_us = monotonic_ms * 1000 + (self._known.anchor or 0)
        jumped = self._known.anchor is not None and time_us - steady_us > JUMP_US
        return Times(time_us, steady_us if jumped else time_us)

    def allow(self, reading: WallReading, monotonic_ms: int) -> None:
        """Trust this reading because an operator confirmed it, and evaluate later readings against it."""
        offset = reading.epoch_us - monotonic_ms * 1000
        latest_us = max(self._known.latest_us, reading.epoch_us + LIFETIME_US)
        self._known = Known(offset, synchronised=True, ceiling=offset + SLACK_US, latest_us=latest_us)
