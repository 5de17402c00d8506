"""Reads the dates that have only one meaning, and lists the formats that a doubtful one may have.

A date such as 03/04/2026 gets one meaning from `with_year_first`, once the file's order of day and month is known (see
`conventions`). The names of months are English, whatever the locale is.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Final

from shoal.errors import InvalidRequest
from shoal.model.time.zones import ZONE
from shoal_host.event_files.cells import shown

_MONTHS: Final = "january february march april may june july august september october november december"
_WEEKDAYS: Final = "monday tuesday wednesday thursday friday saturday sunday"
_MONTH_NUMBERS: Final = {"sept": 9} | {
    spelling: number for number, name in enumerate(_MONTHS.split(), 1) for spelling in (name, name[:3])
}
_LONGEST_TEXT: Final = 100
_FLAGS: Final = re.ASCII | re.IGNORECASE

_YEAR: Final = r"(?P<year>[12]\d{3})"
_DAY: Final = r"(?P<day>\d\d?)(?:st|nd|rd|th)?"
_NAMES: Final = "|".join(_MONTH_NUMBERS)
_MONTH_NAME: Final = rf"(?P<month>{_NAMES})"
_WEEKDAY: Final = "|".join(f"{name}|{name[:3]}" for name in _WEEKDAYS.split())
_GAP: Final = r"[-/., ]"
_DATES: Final = [
    re.compile(rf"(?:(?:{_WEEKDAY})[., ]+)?{form}\.?", _FLAGS)
    for form in (
        rf"{_YEAR}(?P<gap>[-/._ ]|\. )(?P<month>\d\d?)(?P=gap){_DAY}",
        rf"(?=19|20){_YEAR}(?P<month>\d\d)(?P<day>\d\d)",
        rf"{_DAY}{_GAP}*{_MONTH_NAME}{_GAP}*{_YEAR}",
        rf"{_MONTH_NAME}{_GAP}*{_DAY}{_GAP}+{_YEAR}",
        rf"{_YEAR}{_GAP}*{_MONTH_NAME}{_GAP}*{_DAY}",
    )
]
DAY_AND_MONTH: Final = re.compile(
    rf"(?<![\d:])(?P<first>\d\d?)(?P<gap>[-/.])\s*(?P<second>\d\d?)(?P=gap)\s*{_YEAR}(?!\d)"
)
"""Matches a date that begins with its day and its month as numbers, in either order."""
HALF_DAY: Final = re.compile(r"(?<![a-z])([ap])\.? ?m\b\.?", _FLAGS)
"""Matches AM and PM, also with dots. The group has the first letter."""
_CLOCK: Final = re.compile(
    r"(?:(?:^|,? at |[ ,;]+(?:- )?|(?<=\d)[T_:])(?P<clock>"
    r"(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:(?P<point>[.,])(?P<fraction>\d+))?)?"
    rf"(?:(?P<space> ?)(?P<half>{HALF_DAY.pattern}))?))(?![\d:])",
    _FLAGS,
)
"""Matches a time of day with what parts it from a date before it."""
_THREE_PARTS: Final = re.compile(
    rf"(?<![\da-z])(\d{{1,4}}|{_NAMES})({_GAP}{{1,2}})(\d\d?|{_NAMES})({_GAP}{{1,2}})(\d{{1,4}})(?![\d:])",
    _FLAGS,
)
_ORDERS: Final = {
    "dmy": "the day first",
    "mdy": "the month first",
    "ymd": "the year first",
    "ydm": "year, day, month",
}


def fitting_orders(date: re.Match[str]) -> list[str]:
    """Return what may come first in a match of `DAY_AND_MONTH`: "day", "month", both or neither."""
    first, second = int(date["first"]), int(date["second"])
    orders = (("day", first, second), ("month", second, first))
    return [order for order, day, month in orders if 1 <= day <= 31 and 1 <= month <= 12]


def usual_order(date: re.Match[str]) -> str | None:
    """Return "day" for a date with dots, because hardly any country writes those with the month first."""
    return "day" if date["gap"] == "." else None


def with_year_first(date: re.Match[str], order: str) -> str:
    """Return the text in which `DAY_AND_MONTH` has found `date`, with that date written as year/month/day."""
    day, month = date.group("first", "second") if order == "day" else date.group("second", "first")
    return f"{date.string[: date.start()]}{date['year']}/{month}/{day}{date.string[date.end() :]}"


def is_bare_date(text: str) -> bool:
    """Return whether `text` is just a date, in either order of day and month."""
    if ":" in text:
        return False
    date = DAY_AND_MONTH.search(text)
    texts = [with_year_first(date, order) for order in fitting_orders(date)] if date else [text]
    return any(map(_read_plain_date, texts))


def read_plain_time(text: str) -> datetime | None:
    """Return the local time in a text that has a date with one meaning, and perhaps a time of day. Otherwise None."""
    if len(text) > _LONGEST_TEXT:
        return None
    # Newer systems write a narrow space before AM and PM.
    text = " ".join(text.split())
    if (clock := _CLOCK.search(text)) is None:
        return _read_plain_date(text)
    day = _read_plain_date((text[: clock.start()] + text[clock.end() :]).strip(" ,"))
    since_midnight = _since_midnight(clock)
    return None if day is None or since_midnight is None else day + since_midnight


@lru_cache(maxsize=64)
def _read_plain_date(text: str) -> datetime | None:
    """Return the start of the day, if `text` is just a date with one meaning. Otherwise None."""
    found = next(filter(None, (each.fullmatch(text) for each in _DATES)), None)
    if found is None:
        return None
    month = _MONTH_NUMBERS.get(found["month"].lower()) or int(found["month"])
    try:
        return datetime(int(found["year"]), month, int(found["day"]))  # noqa: DTZ001 - the caller adds the zone
    except ValueError:
        return None


def check_day_is_whole(time: str, others: Iterable[tuple[str, str]]) -> None:
    """Raise InvalidRequest if `time` is a bare date, and a time of day is among the `others`, which are named texts."""
    if not is_bare_date(time):
        return
    for name, text in others:
        if _CLOCK.match(text):
            raise InvalidRequest(
                f"{shown(name)} seems to hold the time of day, which the times would lose: pass it as another "
                "--time-column. If it holds something else, give a --time-format for the date, such as '%Y-%m-%d'"
            )


def _since_midnight(clock: re.Match[str]) -> timedelta | None:
    hour, minute, second = int(clock["hour"]), int(clock["minute"]), int(clock["second"] or 0)
    microsecond = int((clock["fraction"] or "")[:6].ljust(6, "0"))
    if half := clock["half"]:
        if hour > 12:
            return None
        hour = hour % 12 + (12 if half[0] in "Pp" else 0)
    # 24:00 is the end of the day.
    if minute > 59 or second > 59 or (hour, minute, second, microsecond) > (24, 0, 0, 0):
        return None
    return timedelta(0, 3_600 * hour + 60 * minute + second, microsecond)


def possible_formats(text: str) -> dict[str, str]:
    """Return formats in which `text` may be written, by words for their order. The caller must try each of them."""
    text = " ".join(text[:_LONGEST_TEXT].split())
    if clock := _CLOCK.search(text):
        # An offset is read from each cell without being in the format, where it would be taken for mere text.
        zone = ZONE.match(text, clock.end())
        end = zone.end() if zone and zone["sign"] else clock.end()
        text = text[: clock.start("clock")] + _clock_format(clock) + text[end:]
    text = re.sub(rf"\b(?:{_WEEKDAY})\b", lambda name: "%A" if len(name[0]) > 3 else "%a", text, flags=_FLAGS)
    date = _THREE_PARTS.search(text)
    # Any further number is an unknown part of the time, which a format would skip as mere text.
    if date is None or re.search(r"\d", text[: date.start()] + text[date.end() :]):
        return {}
    parts = date.group(1, 3, 5)
    formats = {}
    for order, words in _ORDERS.items():
        # Hardly anybody writes the day between year and month, so that is offered only if the year is certain.
        if order != "ydm" or len(parts[0]) == 4:
            first, second, third = map(_directive, order, parts)
            formats[words] = (
                f"{text[: date.start()]}{first}{date[2]}{second}{date[4]}{third}{text[date.end() :]}"
            )
    return formats


def _directive(letter: str, part: str) -> str:
    if letter == "m" and part.isalpha():
        return "%B" if len(part) > 3 else "%b"
    return "%Y" if letter == "y" and len(part) == 4 else f"%{letter}"


def _clock_format(clock: re.Match[str]) -> str:
    seconds = (":%S" if clock["second"] else "") + (f"{clock['point']}%f" if clock["point"] else "")
    return f"%I:%M{seconds}{clock['space']}%p" if clock["half"] else f"%H:%M{seconds}"
