"""Intervals of the calendar, such as the days or months of a time zone.

They follow the zone's wall clock, and never depend on the requested range. Multiples of minutes, hours and days count
from 1970, weeks from the Monday before, and months from the year 0, so that `3mo` gives quarters.
The parameter `offset` moves all starts on the wall clock. Here it is called *shift*, since a zone has an offset too.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from typing import Final, NamedTuple

from shoal.errors import InvalidRequest
from shoal.model.time.timestamps import EARLIEST_US, LATEST_US, Span

MAX_INTERVALS: Final = 50_000

_SECOND_US: Final = 10**6
_HOUR_US: Final = 3_600 * _SECOND_US
_DAY_US: Final = 24 * _HOUR_US
_UNITS_US: Final = {"m": _HOUR_US // 60, "h": _HOUR_US, "d": _DAY_US, "w": 7 * _DAY_US, "mo": 30 * _DAY_US}
_MONDAY_US: Final = -3 * _DAY_US
"""The Monday before 1 January 1970, which was a Thursday."""
_EVERY: Final = re.compile(r"([1-9][0-9]{0,5})(mo|[mhdw])")
_SHIFT: Final = re.compile(r"0|[+-]?(?:[0-9]{1,10}[mhdw]){1,4}")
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
        return self.multiple * _UNITS_US[self.unit]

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
    parts = _EVERY.fullmatch(text)
    if parts is None:
        raise InvalidRequest(
            "every must be a whole number from 1 to 999999 with the unit m (minutes), h, d, w or mo (months), "
            f"such as 15m or 1d, not {text!r:.40}",
            pointer="every",
        )
    shift_us = 0 if offset is None else _parse_shift(offset)
    if parts[2] == "mo" and abs(shift_us) >= _SHORTEST_MONTH_US:
        raise InvalidRequest(
            "the offset of months must be less than 28 days, or they would begin on varying days: "
            "count back from the next month instead, as in -2d",
            pointer="offset",
        )
    return Every(int(parts[1]), parts[2], zone, shift_us)


def _parse_shift(text: str) -> int:
    if not _SHIFT.fullmatch(text):
        raise InvalidRequest(
            "offset must be whole numbers with the units m (minutes), h, d or w, "
            f"such as 6h, 5h45m or -2h, not {text!r:.40}",
            pointer="offset",
        )
    length_us = sum(int(number) * _UNITS_US[unit] for number, unit in re.findall(r"(\d+)(\D)", text))
    return -length_us if text.startswith("-") else length_us
