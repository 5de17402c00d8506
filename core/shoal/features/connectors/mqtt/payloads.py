"""Turns the payload of an MQTT message into an event's data and time."""

from __future__ import annotations

import json
import re
from codecs import BOM_UTF8
from contextlib import suppress
from datetime import datetime, tzinfo
from typing import Any, Final

import msgspec

from shoal.base.patterns import STRING_CONTENT
from shoal.errors import InvalidRequest
from shoal.model.encoding.strict_json import check_json
from shoal.model.time.timestamps import PLAUSIBLE_S, parse_timestamp, read_time_text, units_per_second
from shoal.types import BINARY, Limits

_STRING_OR_NAN: Final = re.compile(
    rf'("{STRING_CONTENT}"?)|[-+]?\b(?:nan|inf|infinity)\b'.encode(), re.IGNORECASE
)
"""Matches whole strings too, as group 1, so that a "nan" inside a string is left alone."""
_CONTROL: Final = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")
_INVALID_BYTE: Final = re.compile(r"[\udc80-\udcff]")
_NUMBER: Final = rb"[-+]?\d+(?:\.\d+)?"
_READINGS: Final = re.compile(
    rb"""\w=(?:["']|true|false|-?\d)|[,;|>\t] ?%b ?(?:[,;|<\t\r\n]|\Z)|\A%b ?(?:[,;|\t%%]|\xc2\xb0)|\A-?\d+\.\d+ \S"""
    % (_NUMBER, _NUMBER)
)
"""Matches a value after `key=`, a number between separators as in CSV or XML, or one with more after it, as in 21 °C.

States, sentences, times, versions and addresses have none of these.
"""
_OPENS_JSON: Final = re.compile(rb"(?:\[\s*)?\{")
_SAMPLE_BYTES: Final = 1_024

_AS_BYTES: Final = (
    "stored as bytes, which charts and alarms cannot read: if the messages have readings, as Sparkplug's do, let the "
    "sender publish JSON or plain numbers in UTF-8"
)
_AS_TEXT: Final = (
    "stored as text, in which charts and alarms cannot read the readings: let the sender publish JSON or plain "
    "numbers, or send line protocol over HTTP"
)
REMARKS: Final = (_AS_BYTES, _AS_TEXT)
"""The results of `fallback_of` that need not be a mistake, since a topic may be meant for photos or logs."""


def data_of(payload: bytes, limits: Limits) -> tuple[bytes, str | None, Any]:
    """Return the data to store, its content type (None for JSON), and the decoded object if it is JSON."""
    text = payload.removeprefix(BOM_UTF8).strip()
    # Firmware in C often sends the NUL that ends a string. One byte before NULs is more likely a binary number.
    if len(terminated := text.rstrip(b"\0").rstrip()) > 1:
        text = terminated
    # The first attempt, `bytes`, takes the text as it is.
    for repair in (bytes, _repaired, _from_latin_1):
        with suppress(InvalidRequest, ValueError, RecursionError):
            data = repair(text)
            value = check_json(data, limits)
            if type(value) is not dict:
                data = b'{"value":%s}' % data
                value = check_json(data, limits)
            return data, None, value
    if not _CONTROL.search(payload):
        with suppress(UnicodeDecodeError):
            value = {"value": payload.decode()}
            return msgspec.json.encode(value), None, value
    return payload, BINARY, None


def _repaired(text: bytes) -> bytes:
    """Replace NaN and infinity with null, and keep the last of repeated keys. Raises ValueError, RecursionError."""
    value = json.loads(_STRING_OR_NAN.sub(lambda found: found[1] or b"null", text).decode())
    # A bare number gets here only if it overflows. It is probably a hex id, such as 12e45678.
    if type(value) is float:
        raise ValueError("the payload is text that only looks like a number")
    return msgspec.json.encode(value)


def _from_latin_1(text: bytes) -> bytes:
    """Read JSON that is not UTF-8 as Latin-1. Raises ValueError, RecursionError."""
    if not text.startswith((b"{", b"[", b'"')):
        raise ValueError("the payload is not JSON")
    # Convert only the invalid bytes, because firmware may put a Latin-1 unit beside a name in UTF-8.
    decoded = _INVALID_BYTE.sub(
        lambda found: chr(ord(found[0]) & 0xFF), text.decode(errors="surrogateescape")
    )
    return _repaired(decoded.encode())


def fallback_of(payload: bytes, value: Any) -> str | None:
    """Return a warning or one of the `REMARKS` if `data_of` gave `value` without reading what the payload holds."""
    if value is None:
        return _AS_BYTES
    if type(text := value.get("value")) is not str or text != payload.decode(errors="replace"):
        return None
    start = payload.removeprefix(BOM_UTF8).strip()[:_SAMPLE_BYTES]
    if _OPENS_JSON.match(start):
        return "stored as text in the field value, because it is not valid JSON: check what the device sends"
    return _AS_TEXT if _READINGS.search(start) else None


def time_of(value: Any, zone: tzinfo | None, now_us: int) -> int:
    """Return the microseconds since 1970 of an ISO 8601 time, or of a Unix time in any unit. Raises ValueError."""
    first, last = PLAUSIBLE_S
    if isinstance(value, str) and re.fullmatch(r"[0-9]{9,19}(\.[0-9]+)?", value):
        value = float(value)
    if type(value) in (int, float) and (per_second := units_per_second(value)):
        return int(value * 10**6 // per_second if type(value) is int else round(value * (10**6 / per_second)))
    if isinstance(value, str):
        try:
            parsed = read_time_text(value) or datetime.fromisoformat(value)
        except ValueError:
            raise ValueError(f"{value!r:.60} is not an ISO 8601 time") from None
        if parsed.tzinfo is None and zone is None:
            raise ValueError(f"{value!r:.60} has no zone: set the input's time zone")
        parsed = parsed.replace(tzinfo=parsed.tzinfo or zone)
        if first <= parsed.timestamp() < last:
            # A local time occurs twice when summer time ends. Choose the occurrence that is nearer to now.
            both = (parse_timestamp(parsed.replace(fold=fold), "time") for fold in (0, 1))
            return min(both, key=lambda time_us: abs(time_us - now_us))
    raise ValueError(f"{value!r:.60} is not a time between the years 2000 and 2199")
