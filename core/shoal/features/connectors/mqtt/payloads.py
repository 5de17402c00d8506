"""Turns the payload of an MQTT message into an event's data and time."""

from __future__ import annotations

import json
import re
from codecs import BOM_UTF8
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from typing import Any, Final
from zoneinfo import ZoneInfo

import msgspec

from shoal.errors import InvalidRequest
from shoal.model.encoding.strict_json import check_json
from shoal.model.time.timestamps import parse_timestamp
from shoal.types import BINARY, Limits

_STRING_OR_NAN: Final = re.compile(rb'("(?:[^"\\]|\\.)*+"?)|[-+]?\b(?:nan|inf|infinity)\b', re.IGNORECASE)
_CONTROL: Final = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")
_PLAUSIBLE_S: Final = (946_684_800, 7_258_118_400)
"""The range of plausible Unix times, the years 2000 to 2199. It excludes the 1970 that an unset clock reports."""


def data_of(payload: bytes, limits: Limits) -> tuple[bytes, str | None, Any]:
    """Return the data to store, its content type (None for JSON), and the decoded object if it is JSON."""
    text = payload.removeprefix(BOM_UTF8).strip()
    for repair in (bytes, _repaired):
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


def parse_zone(name: str) -> tzinfo:
    """Return the zone for a name such as Europe/Berlin, UTC or +01:00. May read a file. Raises InvalidRequest."""
    try:
        if name == "UTC":
            return UTC
        return (name[0] in "+-" and datetime.strptime(name, "%z").tzinfo) or ZoneInfo(name)
    except (LookupError, ValueError, OSError):
        raise InvalidRequest(
            f"the node does not know the time zone {name!r}: use a name such as Europe/Berlin, which needs the "
            "package tzdata, or an offset such as +01:00",
            pointer="/time_zone",
        ) from None


def time_of(value: Any, zone: tzinfo | None, now_us: int) -> int:
    """Return the microseconds since 1970 of an ISO 8601 time, or of a Unix time in any unit. Raises ValueError."""
    first, last = _PLAUSIBLE_S
    if isinstance(value, str) and re.fullmatch(r"[0-9]{9,19}(\.[0-9]+)?", value):
        value = float(value)
    if type(value) in (int, float):
        for per_second in (1, 10**3, 10**6, 10**9):
            if first * per_second <= value < last * per_second:
                return int(
                    value * 10**6 // per_second if type(value) is int else round(value * (10**6 / per_second))
                )
    elif isinstance(value, str):
        try:
            parsed = datetime.fromisoformat(value)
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
