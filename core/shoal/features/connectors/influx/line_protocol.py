"""Parses InfluxDB's line protocol: `measurement,tag=value field=1.5,other="text" 1700000000000000000`.

The text is scanned field by field and not split into lines, because a string may contain line breaks. No pattern
backtracks, so the time is linear in the length of the text.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Iterator
from math import isinf
from typing import Any, Final

from shoal.base.patterns import STRING_CONTENT, repeated
from shoal.errors import InvalidRequest
from shoal.model.time.timestamps import YEAR_US, units_per_second

PRECISIONS: Final = {
    **dict.fromkeys(("ns", "n"), 1),
    **dict.fromkeys(("us", "u", "µs", "µ"), 10**3),
    "ms": 10**6,
    "s": 10**9,
    "m": 60 * 10**9,
    "h": 3600 * 10**9,
}
"""Maps each timestamp unit, as InfluxDB 1 or 2 spells it, to its length in nanoseconds."""
MAX_FIELDS: Final = 10_000

Point = tuple[str, dict[str, Any], int | None]
"""A parsed line: the measurement and tags as they were sent, the fields, and the time in nanoseconds, if known."""

_INT64: Final = 1 << 63
_YEAR_NS: Final = YEAR_US * 1000
# `surrogateescape` turns bytes that are not UTF-8 into these surrogates.
_NOT_UTF_8: Final = r"\udc80-\udcff"
_UNPRINTABLE: Final = rf"\x00-\x1f\x7f{_NOT_UTF_8}"
# In a name, a backslash cannot escape another one. So a whole run of backslashes escapes the character after it.
_ESCAPED: Final = rf"\\++[^{_UNPRINTABLE}]"


def _name(ends: str) -> str:
    """Return the pattern of a name, which is not empty, and has the characters `ends` only after a backslash."""
    plain = rf"[^{_UNPRINTABLE}{ends}\\]++"
    part = f"{plain}|{_ESCAPED}"
    return rf"(?>{plain}(?!\\)|(?:{part}){repeated(part)})"  # The first branch only saves time.


_KEY: Final = _name(" ,=")
_VALUE: Final = (
    r"(?:(-?(?:[0-9]++(?:\.[0-9]*+)?|\.[0-9]++)(?:[eE][+-]?[0-9]++)?)|(-?[0-9]{1,99}i|[0-9]{1,99}u)"
    rf'|"({STRING_CONTENT})"|(t|T|true|True|TRUE)|f|F|false|False|FALSE)'
)
"""A field's value. The four groups are a float, an integer, a string and true. False sets none of them."""
_VALUE_END: Final = r"(?=[, \r\n]|\Z)"
# `repeated(x)` matches x any number of times, without backtracking.
_BETWEEN_POINTS: Final = r"[ \r\n]*+" + repeated(r"#[^\n]*+[ \r\n]*+")
_SERIES: Final = r"[^ \n]*+" + repeated(r"(?<=\\) [^ \n]*+")
"""The measurement with its tags, up to the first space that is not escaped. `parse_series` validates it."""

# This skips blank lines and comments, and captures the series. The capture is empty at the end of the text.
_start: Final = re.compile(rf"{_BETWEEN_POINTS}({_SERIES}) *+").match
_field: Final = re.compile(rf"({_KEY})={_VALUE}(?:(,)|(?: ++(-?[0-9]{{1,99}}))? *+\r?(?:\n|\Z))").match
"""Matches one field, and then either a comma, or an optional timestamp and the end of the line."""
# This matches the rest of an invalid line, up to the first line break outside a quoted value.
_rest: Final = re.compile(repeated(rf'[^\n=]++|="{STRING_CONTENT}"{_VALUE_END}|=')).match
_field_key: Final = re.compile(rf"({_KEY})=").match
_field_value: Final = re.compile(_VALUE + _VALUE_END).match
_measurement: Final = re.compile(_name(" ,")).fullmatch
_tag: Final = re.compile(rf"({_KEY})=({_KEY})").fullmatch
_split_at_commas: Final = re.compile(r"(?<!\\),").split
_not_utf_8: Final = re.compile(f"[{_NOT_UTF_8}]").search
_MEASUREMENT_ESCAPE: Final = re.compile(r"\\([ ,])")
_KEY_ESCAPE: Final = re.compile(r"\\([ ,=])")
_STRING_ESCAPE: Final = re.compile(r'\\(["\\nrt])')
_CONTROLS: Final = {"n": "\n", "r": "\r", "t": "\t"}


def decode(raw: bytes) -> str:
    """Return a request body in the form that `parse` needs, with one character for each byte.

    Only names and values are decoded as UTF-8. If the whole body were, one emoji would make it four times as large.
    """
    return str(memoryview(raw)[len(BOM_UTF8) if raw.startswith(BOM_UTF8) else 0 :], "latin-1")


def _from_utf_8(text: str) -> str:
    """Decode a part of the body. Invalid bytes are escaped, so that only the lines with such bytes are refused."""
    return text if text.isascii() else text.encode("latin-1").decode("utf-8", "surrogateescape")


def parse(text: str, unit_ns: int | None, at: int = 0) -> Iterator[tuple[int, Point | str]]:
    """Parse the result of `decode`. Yield (offset, point) for each line, or (offset, reason) if it is invalid.

    Comment lines are skipped. Parsing begins at the offset `at`. `unit_ns` is None if the sender states no unit.
    """
    while (start := _start(text, at)) and (key := start[1]):
        found: Point | str
        try:
            fields, time_ns, at = _fields(text, start.end(), unit_ns)
            found = _from_utf_8(key), fields, time_ns
        except ValueError as error:
            # Skip the rest of the invalid line. A quoted string may contain line breaks, so skip each string whole, or
            # its text could be parsed as a point.
            rest = _rest(text, start.end())
            at = len(text) if rest is None else rest.end()
            is_utf_8 = not _not_utf_8(_from_utf_8(text[start.start(1) : at]))
            found = str(error) if is_utf_8 else "the line is not valid UTF-8"
        yield start.start(1), found


def parse_series(key: str) -> tuple[str, str, dict[str, str]]:
    """Parse a series key, and return (the key with sorted tags, the measurement, the tags).

    Raises InvalidRequest.
    """
    name, *pairs = _split_at_commas(key)
    if not _measurement(name):
        raise InvalidRequest(f"the measurement {name!r:.60} is empty, or is not printable UTF-8")
    tags: dict[str, tuple[str, str]] = {}
    for pair in pairs:
        if (tag := _tag(pair)) is None:
            raise InvalidRequest(
                f"the tag {pair!r:.60} is not key=value: both must be printable UTF-8, with `\\` before each `=`"
            )
        if (tag_key := _KEY_ESCAPE.sub(r"\1", tag[1])) in tags:
            raise InvalidRequest(f"the tag {tag_key!r:.60} is given twice")
        tags[tag_key] = pair, _KEY_ESCAPE.sub(r"\1", tag[2])
    ordered = sorted(tags.items())
    return (
        ",".join([name, *(pair for _, (pair, _) in ordered)]),
        _MEASUREMENT_ESCAPE.sub(r"\1", name),
        {tag_key: value for tag_key, (_, value) in ordered},
    )


def _fields(text: str, at: int, unit_ns: int | None) -> tuple[dict[str, Any], int | None, int]:
    """Return the fields that begin at `at`, the timestamp, and the offset of the next line. Raises ValueError."""
    fields: dict[str, Any] = {}
    value: Any
    while field := _field(text, at):
        key, number, integer, string, true, more, time = field.groups()
        if not key.isascii() and _not_utf_8(key := _from_utf_8(key)):
            raise ValueError("a key is not valid UTF-8")
        if number is not None:
            if isinf(value := float(number)):
                raise ValueError(f"the field {key!r:.60} is too large for a float")
        elif integer is not None:
            # The last character is `i` for a signed integer, or `u` for an unsigned one.
            value = int(integer[:-1])
            if not -_INT64 <= value < (_INT64 if integer[-1] == "i" else 2 * _INT64):
                raise ValueError(f"the field {key!r:.60} is too large for an integer of 64 bits")
        elif string is None:
            value = true is not None
        elif not string.isascii() and _not_utf_8(string := _from_utf_8(string)):
            raise ValueError("a string is not valid UTF-8")
        else:
            value = _STRING_ESCAPE.sub(_unescaped, string) if "\\" in string else string
        fields[_KEY_ESCAPE.sub(r"\1", key) if "\\" in key else key] = value
        at = field.end()
        if more is None:
            return fields, None if time is None else _time_ns(int(time), unit_ns), at
        if len(fields) >= MAX_FIELDS:
            raise ValueError(f"the line has more than {MAX_FIELDS} fields")
    raise ValueError(_why_no_field(text, at))


def _time_ns(timestamp: int, unit_ns: int | None) -> int | None:
    """Return a timestamp in nanoseconds, or None if it comes from a clock that is not set. Raises ValueError."""
    time_ns = timestamp * (unit_ns or 1)
    if not -_INT64 <= time_ns < _INT64:
        raise ValueError(f"the timestamp {timestamp} is not in the years 1677 to 2262: check `precision`")
    if not 0 <= time_ns < _YEAR_NS:
        return time_ns
    if unit_ns is None and (per_second := units_per_second(timestamp)):
        return timestamp * 10**9 // per_second
    # An unset clock counts from 1970 again after each restart, so its time can neither order points nor identify them.
    return None


def _unescaped(escape: re.Match[str]) -> str:
    return _CONTROLS.get(escape[1], escape[1])


def _why_no_field(text: str, at: int) -> str:
    if (key := _field_key(text, at)) is None:
        return f"expected a field such as value=1.5, but found {_excerpt(text, at)}"
    if (value := _field_value(text, key.end())) is None:
        return (
            f"the value of the field {_from_utf_8(key[1])!r:.60} must be a finite number, a boolean or a string in "
            f"double quotes, but found {_excerpt(text, key.end())}"
        )
    return f"the timestamp must be a whole number, but found {_excerpt(text, value.end() + 1)}"


def _excerpt(text: str, at: int) -> str:
    # A character takes up to four bytes in UTF-8.
    found = _from_utf_8(text[at : at + 4 * 40])[:40].partition("\n")[0]
    return repr(found) if found else "the end of the line"
