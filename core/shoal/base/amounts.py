"""Parses and formats durations and sizes. The parsers accept all that the formatters write.

A parser's ValueError says what to write instead. It leaves the range of the result to the caller.
"""

from __future__ import annotations

import re
from decimal import Decimal
from typing import Final

_DAY_US: Final = 86_400 * 10**6
UNITS_US: Final = {
    "us": 1,
    "ms": 10**3,
    "s": 10**6,
    "m": 60 * 10**6,
    "h": 3_600 * 10**6,
    "d": _DAY_US,
    "w": 7 * _DAY_US,
    "mo": 365 * _DAY_US // 12,
    "y": 365 * _DAY_US,
}
"""The length of each unit. That of a month serves only to convert between months and years."""

_WORDS: Final = {
    "d": "day",
    "h": "hour",
    "m": "minute",
    "s": "second",
    "ms": "millisecond",
    "us": "microsecond",
}
"""The units that `format_duration` writes, the largest first."""
_OTHER_WORDS: Final = {"y": "year", "mo": "month", "w": "week", "h": "hr", "m": "min", "s": "sec"}
_SPELLINGS: Final = {unit: unit for unit in UNITS_US} | {
    word + plural: unit for unit, word in (*_WORDS.items(), *_OTHER_WORDS.items()) for plural in ("", "s")
}
_PREFIXES: Final = ("", "k", "M", "G", "T")

_DIGITS: Final = r"[0-9](?:_?[0-9])*"
_NUMBER: Final = rf"(?:{_DIGITS}(?:\.(?:{_DIGITS})?)?|\.{_DIGITS})(?:[eE][+-]?[0-9]{{1,2}})?"
_PART: Final = rf"({_NUMBER}) *([a-zA-Z]+) *"
_LONGEST_TEXT: Final = 100


def duration_parts(text: str) -> list[tuple[str, int]]:
    """Split a duration such as `1h30m` into its parts, each a key of `UNITS_US` and a length in microseconds."""
    text = text.strip()
    # What remains without the parts is no duration: a number without a unit, a sign, a comma.
    is_whole = 0 < len(text) <= _LONGEST_TEXT and not re.sub(_PART, "", text)
    found = re.findall(_PART, text) if is_whole else []
    units = [_SPELLINGS.get(word.lower(), "") for _, word in found]
    if not units or "" in units:
        raise ValueError(
            "write numbers with the units ms, s, m (minutes), h, d, w or y, such as 90d, 1.5h or 1h30m"
        )
    for before, (_, word) in zip(["", *units], found, strict=False):
        # Other programs read `6M` and `1y6m` as months, and an age that is too short would remove data.
        if (before, word) == ("", "M") or (before, word.lower()) == ("y", "m"):
            raise ValueError(f"{word} could mean minutes or months here: write min, or days, such as 180d")
    return [(unit, _times(number, UNITS_US[unit])) for unit, (number, _) in zip(units, found, strict=True)]


def parse_duration(text: str, *, bare: str | None = None, signed: bool = False) -> int:
    """Parse a fixed length of time, such as `90d`, `1.5h` or `1 hour 30 minutes`, into microseconds.

    A number without a unit has the unit `bare`. If that is None, only `0` needs no unit.
    """
    text = text.strip()
    if signed and text.startswith(("+", "-")):
        length_us = parse_duration(text[1:], bare=bare)
        return -length_us if text.startswith("-") else length_us
    if text == "0":
        return 0
    if bare and len(text) <= _LONGEST_TEXT and re.fullmatch(rf"\+?{_NUMBER}", text):
        return _times(text, UNITS_US[bare])
    parts = duration_parts(text)
    if any(unit == "mo" for unit, _ in parts):
        raise ValueError("months differ in length: write days, such as 30d")
    return sum(length_us for _, length_us in parts)


def format_duration(length: float, unit: str = "ms", *, rounded: bool = False) -> str:
    """Format a `length` of `unit` exactly, as in `90 minutes` or `2 days 5 seconds`, or `rounded` to a single unit."""
    length_us = round(abs(length) * UNITS_US[unit])
    if rounded:
        step_us = next((UNITS_US[each] for each in "dhm" if length_us >= 2 * UNITS_US[each]), UNITS_US["s"])
        length_us = max(1, round(length_us / step_us)) * step_us
    parts = []
    while length_us:
        largest = next(each for each in _WORDS if length_us >= UNITS_US[each])
        exact = next(each for each in _WORDS if length_us % UNITS_US[each] == 0)
        chosen = exact if length_us < 1000 * UNITS_US[exact] else largest
        count, length_us = divmod(length_us, UNITS_US[chosen])
        parts.append(f"{count} {_WORDS[chosen]}{'' if count == 1 else 's'}")
    return ("-" if length < 0 else "") + (" ".join(parts) or "0 seconds")


def parse_size(text: str) -> int:
    """Parse a size such as `2g`, `500 kB` or `2GiB` into bytes. Only a unit with `i` is a power of 1024."""
    pattern = rf"\+?({_NUMBER}) *(?:([kmgt])(i?)b?|b|bytes?)?"
    found = len(text) <= _LONGEST_TEXT and re.fullmatch(pattern, text.strip(), re.ASCII | re.IGNORECASE)
    if not found:
        raise ValueError(
            "write a number of bytes, or one with the unit k, M, G or T, such as 500M, 1.5 GB or 2GiB"
        )
    power = [prefix.lower() for prefix in _PREFIXES].index((found[2] or "").lower())
    return _times(found[1], (1024 if found[3] else 1000) ** power)


def format_size(count: float) -> str:
    """Format `count` bytes, rounded, in the largest decimal unit for which the number is at least 1."""
    power = 0
    while round(count) >= 1000 and power < len(_PREFIXES) - 1:
        count = count / 1000
        power = power + 1
    decimals = 1 if power and round(count, 1) < 10 else 0
    return f"{count:.{decimals}f} {_PREFIXES[power]}B"


def _times(number: str, factor: int) -> int:
    """Multiply in integers, because a float cannot hold most decimals, and round to the nearest whole number."""
    numerator, denominator = Decimal(number).as_integer_ratio()
    return (2 * numerator * factor + denominator) // (2 * denominator)
