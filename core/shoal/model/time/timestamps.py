"""The parser of times, for JSON, tables, query parameters, options and the Python API, and spans of time."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta, timezone
from typing import Any, Final, NamedTuple

from shoal.errors import InvalidRequest
from shoal.model.rows import CLOCK_US, OCCURRED_US
from shoal.model.time.zones import ZONE, fixed_offset
from shoal.types import EventFilter, timestamp

EARLIEST_US: Final = -62_135_596_800_000_000
LATEST_US: Final = 253_402_300_799_999_999
"""The earliest and latest timestamps: the years 1 to 9999 in UTC, which is the range that RFC 3339 can express."""

FORMS: Final = (
    "a time with its zone, such as 2026-12-12T18:00:00+01:00 or 2026-12-12T17:00:00Z, or a whole number of "
    "microseconds since 1970"
)
YEAR_US: Final = 365 * 86_400 * 1_000_000
"""One year in microseconds. A timestamp below this value was probably given in seconds or milliseconds."""

PLAUSIBLE_S: Final = (946_684_800, 7_258_118_400)
"""The range of plausible Unix times, the years 2000 to 2199. It excludes the 1970 that an unset clock reports."""

_LEAST_SECONDS: Final = 10**8
"""March 1973, in seconds since 1970. A smaller number is unlikely to be a timestamp, whatever its unit."""
# In seconds this would be the year 2286, so from here on a number is more likely to be in milliseconds.
_LEAST_MILLISECONDS: Final = 10**10
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND: Final = timedelta(microseconds=1)
_NUMBER: Final = re.compile(r"0|-?[1-9][0-9]{0,18}", re.ASCII)
_END_OF_DAY: Final = re.compile(r"(?<=[ T])24(?=:00(:00)?(?![:.\d]))")
"""Matches the hour of 24:00, which is midnight at the end of a day."""
_ISO_START: Final = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d|\d{8}T\d{4}", re.ASCII)
_TIME_AND_ZONE: Final = re.compile(
    r"(\d{4}-\d\d-\d\d[T ]\d\d:\d\d(?::\d\d(?:[.,]\d+)?)?|\d{8}T\d{4}(?:\d\d(?:[.,]\d+)?)?)(.{0,40})",
    re.ASCII | re.IGNORECASE,
)
_ISO_ZONE: Final = re.compile(r"[Zz]?| ?[+-]\d\d(?::\d\d(?::\d\d)?|\d\d)", re.ASCII)


class Microseconds(int):
    """A timestamp that was computed or parsed from a date, and so is certainly in microseconds.

    A small plain number, in contrast, may be a timestamp in seconds that was passed by mistake.
    """

    __slots__ = ()


class Span(NamedTuple):
    """A span of time in microseconds since 1970. Both ends are included."""

    since_us: int = EARLIEST_US
    until_us: int = LATEST_US

    def has(self, clock_us: int) -> bool:
        """Whether the time is within the span."""
        return self.since_us <= clock_us <= self.until_us


ALWAYS: Final = Span()


def happened(row: Sequence[Any]) -> int:
    """Return the best estimate of when the event in `row` happened, as `Event.clock_us` reports it."""
    at: int = row[CLOCK_US] if row[OCCURRED_US] is None else row[OCCURRED_US]
    return at


def parse_timestamp(value: Any, pointer: str) -> int:
    """Microseconds since 1970 from an aware datetime, a text with a zone, or a number. Raises InvalidRequest."""
    if isinstance(value, str):
        found = _of_text(value)
    elif isinstance(value, datetime):
        found = None if value.tzinfo is None else microseconds_of(value)
    else:
        found = value if type(value) in (int, Microseconds) else None
    if found is None or not EARLIEST_US <= found <= LATEST_US:
        in_nanoseconds = found is not None and LATEST_US < found < 10**19
        raise InvalidRequest(
            f"{pointer.removeprefix('/')} must be {FORMS}, not {value!r:.60}"
            + (
                ", which looks like nanoseconds: divide it by 1000"
                if in_nanoseconds
                else _advice_on_zone(value)
            ),
            pointer=pointer,
        )
    return found


def _advice_on_zone(value: object) -> str:
    parts = _TIME_AND_ZONE.fullmatch(value) if isinstance(value, str) else None
    if parts and ZONE.fullmatch(parts[2]) and fixed_offset(parts[2]) is None:
        return f", in which {parts[2].strip()!r} is ambiguous or not a known zone: write the offset from UTC"
    return ""


def _of_text(text: str) -> int | None:
    if _NUMBER.fullmatch(text):
        return int(text)
    when = read_time_text(text)
    return None if when is None or when.tzinfo is None else microseconds_of(when)


def read_time_text(text: str) -> datetime | None:
    """Parse a date and time in ISO 8601, followed by any zone that has one meaning. Return None for other text.

    The result is naive if the text has no zone.
    """
    parts = _TIME_AND_ZONE.fullmatch(text.strip().replace("\u2212", "-"))
    if parts is None:
        return None
    local, zone = parts.groups()
    if _ISO_ZONE.fullmatch(zone):
        return read_iso_time(local + zone.lstrip())
    when = read_iso_time(local)
    offset = fixed_offset(zone)
    return None if when is None or offset is None else when.replace(tzinfo=timezone(offset))


def within_day(text: str) -> tuple[str, int]:
    """Return `text` with 00:00 in place of 24:00, and the number of days that must then be added."""
    return _END_OF_DAY.subn("00", text, count=1) if "24:00" in text else (text, 0)


def read_iso_time(text: str) -> datetime | None:
    """Like `read_time_text`, but only for ISO 8601, so that a caller who knows the local zone can judge zone names."""
    text = text.upper()
    # Python skips whatever stands between six decimals and an offset, even PM.
    if "M" in text or not _ISO_START.match(text):
        return None
    text, days = within_day(text)
    try:
        when = datetime.fromisoformat(text)
        return when + timedelta(days) if days else when
    except (ValueError, OverflowError):
        return None


def microseconds_of(value: datetime) -> int:
    """Return the microseconds since 1970 of a datetime that has a zone."""
    time_us = (value - _EPOCH) // _MICROSECOND
    # Only a time within a year of the start of 1970 can be mistaken for another unit, so no other needs the marker.
    return Microseconds(time_us) if abs(time_us) < YEAR_US else time_us


def occurred(value: Any, pointer: str) -> int:
    """Parse a new event's time like `parse_timestamp`, but refuse numbers that look like seconds or milliseconds."""
    time_us = parse_timestamp(value, pointer)
    if _looks_like_other_unit(time_us):
        raise wrong_unit(time_us, pointer)
    return int(time_us)


def _looks_like_other_unit(time_us: int) -> bool:
    return _LEAST_SECONDS <= abs(time_us) < YEAR_US and not isinstance(time_us, Microseconds)


def is_doubtful_bound(time_us: int) -> bool:
    """Return whether the start or end of a time range was probably not given in microseconds."""
    # Unlike `occurred`, this also doubts small positive numbers, such as 3600. That shuts out no events, because the
    # caller accepts a doubtful bound if the store really has events from 1970.
    return _looks_like_other_unit(time_us) or (
        0 < time_us < YEAR_US and not isinstance(time_us, Microseconds)
    )


def units_per_second(time: float) -> int | None:
    """Return 1 for a Unix time in seconds, 1,000 for milliseconds and so on, or None if no unit makes it plausible."""
    first, last = PLAUSIBLE_S
    # The plausible ranges of the four units do not overlap, so the size of the number reveals its unit.
    for per_second in (1, 10**3, 10**6, 10**9):
        if first * per_second <= time < last * per_second:
            return per_second
    return None


def wrong_unit(number: int, pointer: str) -> InvalidRequest:
    """Build the error for a timestamp that seems to be in seconds or milliseconds instead of microseconds."""
    unit, factor = ("seconds", 1_000_000) if abs(number) < _LEAST_MILLISECONDS else ("milliseconds", 1_000)
    return InvalidRequest(
        f"the time {number} looks like {unit}, but a number is read as microseconds since 1970, which gives "
        f"{timestamp(number)}: multiply it by {factor}, or write the time as text, such as "
        f"{timestamp(number * factor)}",
        pointer=pointer,
    )


def as_sent(time_us: int) -> int | str:
    """Encode a timestamp for a request, normally as a number of microseconds.

    A `Microseconds` value is encoded as RFC 3339 text instead, because the server could mistake a small number for
    seconds.
    """
    return timestamp(time_us) if isinstance(time_us, Microseconds) else time_us


def between(since: Any, until: Any, pointer: str = "") -> Span | None:
    """Return the span from `since` to `until`. Raises InvalidRequest.

    A bound of None leaves that end of the span open. If both bounds are None, the result is None.
    """
    if since is None and until is None:
        return None
    return Span(
        EARLIEST_US if since is None else parse_timestamp(since, f"{pointer}since"),
        LATEST_US if until is None else parse_timestamp(until, f"{pointer}until"),
    )


def span_of(selection: EventFilter) -> Span | None:
    """The time span that a filter selects, or None if it selects events of all times. Raises InvalidRequest."""
    return between(selection.since, selection.until)


def beginning_of(selection: EventFilter) -> Span:
    """The time span that a live read selects. Raises InvalidRequest if the filter has an `until`."""
    if selection.until is not None:
        raise InvalidRequest("a live read has no end: leave out `until`", pointer="until")
    return span_of(selection) or ALWAYS
