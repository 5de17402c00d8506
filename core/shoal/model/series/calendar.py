"""Intervals of the calendar, such as the days or months of a time zone.

They follow the zone's wall clock, and never depend on the requested range. Multiples of minutes, hours and days count
from 1970, weeks from the Monday before, and months from the year 0, so that `3mo` gives quarters.
The parameter `offset` moves all starts on the wall clock. Here it is called *shift*, since a zone has an offset too.
"""

from __future__ import annotations

from bisect import bisect_left
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from typing import Final, NamedTuple

from shoal.base.amounts import UNITS_US, duration_parts, parse_duration
from shoal.errors import InvalidRequest
from shoal.model.time.timestamps import EARLIEST_US, LATEST_US, Span

MAX_INTERVALS: Final = 50_000

_SECOND_US: Final = UNITS_US["s"]
_HOUR_US: Final = UNITS_US["h"]
_DAY_US: Final = UNITS_US["d"]
_MONDAY_US: Final = -3 * _DAY_US
"""The Monday before 1 January 1970, which was a Thursday."""
_MAX_MULTIPLE: Final = 999_999
_SHORTEST_MONTH_US: Final = 28 * _DAY_US
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)


class Every(NamedTuple):
    """Intervals of `multiple` times `unit` in `zone`, which begin `shift_us` later on its wall clock.

    An interval of more than an hour begins when the wall clock first reaches its start, so a day may have 23 or 25
    hours. Shorter ones also end when the clock is changed, so that an hour which is repeated has its own points.
    """

    multiple: int
    unit: str
    zone: tzinfo = UTC
    shift_us: int = 0

    @property
    def length_us(self) -> int:
        """The usual length of an interval. A month counts as 30 days."""
        return self.multiple * (30 * _DAY_US if self.unit == "mo" else UNITS_US[self.unit])

    def around(self, time_us: int) -> Span:
        """Return the interval that contains `time_us`."""
        offset_us = self._offset_us(time_us)
        length_us = self.length_us
        if length_us <= _HOUR_US:
            start_us = time_us - (time_us + offset_us - self.shift_us) % length_us
            end_us = start_us + length_us
            if self._offset_us(start_us) != offset_us:
                start_us = self._change_us(start_us, time_us)
            if self._offset_us(end_us) != offset_us:
                end_us = self._change_us(time_us, end_us)
        else:
            index = self._index(time_us + offset_us)
            start_us = self._start_us(index)
            # After the clock was put back, the following interval may already have begun.
            while (end_us := self._start_us(index + 1)) <= time_us:
                start_us = end_us
                index = index + 1
        return Span(max(start_us, EARLIEST_US), end_us - 1)

    def check(self, span: Span) -> None:
        """Raise InvalidRequest if `span` has more than `MAX_INTERVALS` intervals."""
        first_us, last_us = (self.around(time_us).since_us for time_us in span)
        if self.length_us <= _HOUR_US:
            # This division rounds up, because a change of the clock may have shortened an interval.
            count = 1 - (first_us - last_us) // self.length_us
        else:
            first, last = (self._index(each + self._offset_us(each)) for each in (first_us, last_us))
            count = 1 + last - first
        if count > MAX_INTERVALS:
            raise InvalidRequest(
                f"every={self.multiple}{self.unit} gives {count:,} intervals, and at most {MAX_INTERVALS:,} are "
                "allowed: choose longer intervals, or a shorter range of time",
                pointer="every",
            )

    def _index(self, wall_us: int) -> int:
        """Return the number of the interval in which the wall clock shows `wall_us`."""
        if self.unit != "mo":
            return (wall_us - self._origin_us) // self.length_us
        day = _EPOCH + min(max(wall_us - self.shift_us, EARLIEST_US), LATEST_US) * _MICROSECOND
        return (day.year * 12 + day.month - 1) // self.multiple

    @property
    def _origin_us(self) -> int:
        return self.shift_us + (_MONDAY_US if self.unit == "w" else 0)

    def _start_us(self, index: int) -> int:
        """Return the first moment at which the wall clock has reached the interval with the number `index`."""
        if self.unit == "mo":
            year, month = divmod(index * self.multiple, 12)
            if (year, month) <= (date.min.year, 0) or year > date.max.year:
                return LATEST_US + 1 if year > date.max.year else EARLIEST_US
            wall_us = (date(year, month + 1, 1) - _EPOCH.date()).days * _DAY_US + self.shift_us
        else:
            wall_us = self._origin_us + index * self.length_us
        # No zone is a whole day away from UTC, so these are the offsets before and after the wanted moment.
        before_us, after_us = self._offset_us(wall_us - _DAY_US), self._offset_us(wall_us + _DAY_US)
        if before_us == after_us:
            return wall_us - before_us
        change_us = self._change_us(wall_us - _DAY_US, wall_us + _DAY_US)
        # A repeated time counts when it first occurs. A skipped time is reached at the moment of the change.
        return wall_us - before_us if wall_us - before_us < change_us else max(change_us, wall_us - after_us)

    def _offset_us(self, time_us: int) -> int:
        """Return how far the wall clock is ahead of UTC."""
        if isinstance(self.zone, timezone):  # A fixed offset needs no date, which is slow to build.
            return self.zone.utcoffset(None) // _MICROSECOND
        moment = _EPOCH + min(max(time_us, EARLIEST_US + _DAY_US), LATEST_US - _DAY_US) * _MICROSECOND
        return (moment.astimezone(self.zone).utcoffset() or timedelta()) // _MICROSECOND

    def _change_us(self, low_us: int, high_us: int) -> int:
        """Return when the clock was changed, between two moments that have different offsets."""
        old_us = self._offset_us(low_us)
        # Clocks change at whole seconds. A range of all microseconds would be too long for a 32-bit system.
        moments = range(low_us - low_us % _SECOND_US, high_us + 1, _SECOND_US)
        return moments[bisect_left(moments, 1, key=lambda each: self._offset_us(each) != old_us)]


def parse_every(text: str, zone: tzinfo = UTC, offset: str | None = None) -> Every:
    """Parse a length such as `15m` or `1mo`, and an offset such as `6h30m` or `-2h`. Raises InvalidRequest."""
    multiple, unit = parse_length(text)
    shift_us = 0 if offset is None else parse_shift(offset)
    if unit == "mo" and abs(shift_us) >= _SHORTEST_MONTH_US:
        raise InvalidRequest(
            "the offset of months must be less than 28 days, or they would begin on varying days: "
            "count back from the next month instead, as in -2d",
            pointer="offset",
        )
    return Every(multiple, unit, zone, shift_us)


def parse_length(text: str) -> tuple[int, str]:
    """Parse `every` into a multiple of `m`, `h`, `d`, `w` or `mo`. Raises InvalidRequest.

    Years become months. Only what is written in weeks becomes weeks, since those begin on Monday, and `7d` does not.
    """
    try:
        parts = duration_parts(text)
    except ValueError as error:
        raise _invalid("every", text, f"{error}. Months of the calendar are written 1mo") from None
    written = {unit for unit, _ in parts}
    length_us = sum(part_us for _, part_us in parts)
    if written <= {"mo", "y"}:
        units = ["mo"]
    elif written & {"mo", "y"}:
        raise _invalid("every", text, "months and years differ in length, so add no other unit to them")
    else:
        units = ["w", "d", "h", "m"] if written == {"w"} else ["d", "h", "m"]
    for unit in units:
        multiple, rest_us = divmod(length_us, UNITS_US[unit])
        if not rest_us and 1 <= multiple <= _MAX_MULTIPLE:
            return multiple, unit
    raise _invalid(
        "every", text, f"it must come to 1 to {_MAX_MULTIPLE} whole minutes, hours, days, weeks or months"
    )


def parse_shift(text: str) -> int:
    """Parse `offset` into microseconds, which are whole minutes. Raises InvalidRequest."""
    try:
        shift_us = parse_duration(text, signed=True)
    except ValueError as error:
        raise _invalid("offset", text, str(error)) from None
    if shift_us % UNITS_US["m"]:
        raise _invalid("offset", text, "it must come to whole minutes, such as 6h, 5h45m or -2h")
    return shift_us


def _invalid(name: str, text: str, advice: str) -> InvalidRequest:
    return InvalidRequest(f"{name} cannot be {text!r:.40}: {advice}", pointer=name)
