"""Gives imported events the times that their file has for them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from typing import Any, Final

import msgspec

from shoal.errors import InvalidRequest
from shoal.model.time.timestamps import EARLIEST_US, LATEST_US
from shoal.types import Metadata, NewEvent, timestamp
from shoal_host.event_files.lines import Lines
from shoal_host.event_files.records import Record
from shoal_host.event_files.repeated_hour import TimedRow, resolved
from shoal_host.event_files.times import EPOCH

OCCURRED_AT: Final = "occurred_at"
"""The metadata key under which a row's timestamp is stored, in addition to the event's own `occurred_at` field."""


def check_metadata(metadata: Metadata | None, source: str) -> None:
    """Raise InvalidRequest if the metadata of all events already have a time. `source` names the file's own."""
    if OCCURRED_AT in _members(metadata):
        raise InvalidRequest(f"the metadata have {OCCURRED_AT}, which conflicts with {source}")


def storable(when: datetime) -> datetime:
    """Return `when`, or raise ValueError if no event can have that time."""
    if not EARLIEST_US <= (when - EPOCH) // timedelta(microseconds=1) <= LATEST_US:
        raise ValueError("is not a time in the years 1 to 9999: correct it")
    return when


def timed_records(rows: Iterable[TimedRow], lines: Lines) -> Iterator[Record]:
    """Yield the events of `rows` with their times. Raises InvalidRequest if a time stays ambiguous."""
    for row in resolved(rows, lines):
        misread = None if row.misread is None else _with_timestamp(row.event, row.misread)
        yield Record(row.line, _with_timestamp(row.event, row.when), misread=misread)


def _with_timestamp(event: NewEvent, when: datetime) -> NewEvent:
    time = timestamp((when - EPOCH) // timedelta(microseconds=1))
    return msgspec.structs.replace(event, metadata=_with_time(event.metadata, time), occurred_at=time)


def _members(metadata: Metadata | None) -> Mapping[str, Any]:
    """Return the metadata as a mapping, decoding raw JSON if necessary."""
    if isinstance(metadata, msgspec.Raw):
        return msgspec.json.decode(metadata, type=dict[str, Any])
    return metadata if isinstance(metadata, Mapping) else {}


def _with_time(metadata: Metadata | None, time: str) -> msgspec.Raw:
    """Add an `occurred_at` key to `metadata` (raw JSON or None), without re-encoding the existing keys."""
    others = bytes(metadata).strip()[1:-1].strip() if isinstance(metadata, msgspec.Raw) else b""
    return msgspec.Raw(b"{" + others + b"," * bool(others) + msgspec.json.encode({OCCURRED_AT: time})[1:])
