"""Caches the event fields that alarms check, so that each event is decoded only once for all alarms."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Iterable
from decimal import Decimal
from enum import Enum
from typing import Any, Final, NamedTuple

from shoal.features.alarms.rules import TEXT_CHARACTERS
from shoal.features.alarms.sensors.sensor_names import ID, Names, names_in
from shoal.model.series.flags import Flag, flag_of
from shoal.model.series.series import FieldPath, field_path, is_null_at, value_at
from shoal.types import Event, decode_payload

CACHE_BYTES: Final = 2_000_000
# These estimate the memory that one cached event needs, each of its values, and each of their names.
_ENTRY_BYTES: Final = 200
_VALUE_BYTES: Final = 150
_NAME_BYTES: Final = 400


class Blank(Enum):
    """A field without a value. In contrast, None stands for a missing field."""

    NULL = "null"
    FLAG = "a flag in place of the field"


Value = str | float | bool | tuple[()] | Blank | None
"""A field's value in a compact form for caching. The empty tuple stands for objects, arrays and binary data."""


class Found(NamedTuple):
    """A field in one event. `flag` marks it as bad, and `names` is the result of `names_in`, if it has any."""

    value: Value
    flag: Flag | None = None
    names: Names | None = None


_MISSING: Final = Found(None)


class FieldCache:
    """Caches the event fields that alarms check.

    A caller must hold the lock `reading` while it processes a page of events, so that only one page is in memory at a
    time.
    """

    def __init__(self) -> None:
        self.reading = asyncio.Lock()
        self._paths: dict[str, FieldPath] = {}
        self._watched: set[str] = set()
        self._values: OrderedDict[int, dict[str, Found]] = OrderedDict()
        self._bytes = 0

    def watch(self, fields: Iterable[str]) -> None:
        """Set the payload fields that alarms check, and clear the cached values."""
        self._paths = {field: field_path(field, "field") for field in fields}
        self._watched = {*self._paths}
        self._paths[ID] = field_path(ID, "field")  # it reveals a radio
        self._values.clear()
        self._bytes = 0

    def find(self, event: Event, field: str) -> Found:
        """Return a watched field. Its value is None if the event lacks that field."""
        values = self._values.get(event.position)
        if values is None:
            # Avoid `event.data`, which would keep the decoded payload in memory.
            data = decode_payload(event.data_raw, event.content_type)
            values = {
                name: found
                for name, path in self._paths.items()
                if (found := _find(data, path, with_names=name in self._watched))
            }
            self._values[event.position] = values
            self._bytes += _size(values)
            while self._bytes > CACHE_BYTES:
                self._bytes -= _size(self._values.popitem(last=False)[1])
        return values.get(field, _MISSING)


def _size(values: dict[str, Found]) -> int:
    return _ENTRY_BYTES + sum(_VALUE_BYTES + _NAME_BYTES * len(each.names or ()) for each in values.values())


def _find(data: Any, path: FieldPath, *, with_names: bool) -> Found | None:
    flag = flag_of(data, path)
    if (value := _value(data, path)) is None:
        return flag and Found(Blank.FLAG, flag)
    return Found(value, flag, (with_names and names_in(data, path)) or None)


def _value(data: Any, path: FieldPath) -> Value:
    value = value_at(data, path)
    if value is None:
        return Blank.NULL if is_null_at(data, path) else None
    if isinstance(value, str):
        # Truncate to one character more than a string in an alarm rule may have, so that truncation cannot create a
        # false match.
        return value[: TEXT_CHARACTERS + 1]
    if isinstance(value, Decimal):  # CBOR has exact decimals
        return float(value)
    return value if isinstance(value, int | float) else ()
