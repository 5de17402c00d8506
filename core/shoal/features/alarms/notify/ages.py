"""Knows how long notices have waited, even if the clock is set meanwhile, and says when they happened."""

# A *notice* is the stored form of a notification, and waits in the alarm's `outbox` until it is sent. Suppose that an
# alarm fires while the network is down and the board's clock is wrong. When the network returns, NTP sets the clock,
# and the notice's stored time would give a wrong age. Its age is therefore measured with the monotonic clock.

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

from shoal.base.clock import BUILD_EPOCH_US, Clock
from shoal.base.text import counted
from shoal.features.alarms.state import AlarmState, Notice
from shoal.features.alarms.views import Notification

LATE_MS: Final = 15_000
"""A notice that has waited longer than this is late, and its text then says when it happened."""


class Ages:
    """The ages of an alarm's notices. Call `note` soon after one is queued."""

    def __init__(self, state: AlarmState, clock: Clock) -> None:
        self._state = state
        self._clock = clock
        # This maps each notice's id to the monotonic time at which it arose. The value is None for a notice that was
        # already waiting, as after a restart. Only its stored time can tell its age.
        self._began_ms: dict[str, int | None] = dict.fromkeys(each.id for each in state.outbox)

    def note(self) -> None:
        """Tie the new notices to the monotonic clock."""
        known = self._began_ms
        now_ms = self._clock.monotonic_ms()
        self._began_ms = {
            each.id: known[each.id] if each.id in known else now_ms - self.age_ms(each)
            for each in self._state.outbox
        }

    def age_ms(self, notice: Notice | Notification) -> int:
        """Return how long a notice has waited. One that is dated in the future is from before a clock was reset."""
        if (began_ms := self._began_ms.get(notice.id)) is not None:
            return self._clock.monotonic_ms() - began_ms
        return abs(self._clock.epoch_ms() - round(datetime.fromisoformat(notice.time).timestamp() * 1_000))

    def when(self, notice: Notice | Notification) -> str:
        """Return what a late notice's text ends with, such as ` (at 08:05 CET)`, in the machine's time zone."""
        if (age_ms := self.age_ms(notice)) <= LATE_MS:
            return ""
        now = self._clock.wall()
        at = datetime.fromisoformat(notice.time)
        # A measured age is more reliable than the stored time. If the clock cannot be trusted, tell only that age.
        # Otherwise count back from the present time.
        if self._began_ms.get(notice.id) is not None:
            if now.quality == "unknown":
                minutes = age_ms // 60_000
                return f" ({counted(minutes, 'minute') if minutes else f'{age_ms // 1_000} seconds'} ago)"
            at = datetime.fromtimestamp((now.epoch_us // 1_000 - age_ms) / 1_000, UTC)
        if at.timestamp() * 1e6 < BUILD_EPOCH_US:
            return " (earlier, when the clock was not set)"
        at = at.astimezone()
        today = datetime.fromtimestamp(now.epoch_us / 1e6, UTC).astimezone().date()
        day = "" if at.date() == today and now.quality != "unknown" else f"{at.date()} "
        return f" (at {day}{_time_of_day(at)})"


def firing_since(time: str) -> str:
    """Return how a repeat tells when its incident began, such as `, firing since 2027-01-01 08:05 CET`."""
    at = datetime.fromisoformat(time)
    if at.timestamp() * 1e6 < BUILD_EPOCH_US:
        return ", firing since a time when the clock was not set"
    at = at.astimezone()
    return f", firing since {at.date()} {_time_of_day(at)}"


def during(first_us: int, last_us: int) -> str:
    """Return how a message tells of a period, such as `from 2027-01-01 08:05 to 08:40 CET`."""
    first, last = (datetime.fromtimestamp(each / 1e6, UTC).astimezone() for each in (first_us, last_us))
    if first_us // 60_000_000 == last_us // 60_000_000:
        return f"at {first.date()} {_time_of_day(first)}"
    day = "" if last.date() == first.date() else f"{last.date()} "
    return f"from {first:%Y-%m-%d %H:%M} to {day}{_time_of_day(last)}"


def _time_of_day(at: datetime) -> str:
    zone = at.tzname() or ""  # some zones have no abbreviation, and Windows gives a translated name
    return f"{at:%H:%M} {zone if zone.isascii() and zone.isalpha() else f'UTC{at:%z}'}"
