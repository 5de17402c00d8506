"""Gives imported events the times that their file has for them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any, Final

import msgspec

from shoal.errors import InvalidRequest
from shoal.model.time.timestamps import EARLIEST_US, LATEST_US, microseconds_of
from shoal.types import Metadata, NewEvent, timestamp
from shoal_host.event_files.lines import Lines
from shoal_host.event_files.records import Record
from shoal_host.event_files.repeated_hour import TimedRow, resolved
from shoal_host.event_files.runs import in_runs

OCCURRED_AT: Final = "occurred_at"
"""The metadata key under which a row's timestamp is stored, in addition to the event's own `occurred_at` field."""


def check_metadata(metadata: Metadata | None, source: str) -> None:
    """Raise InvalidRequest if the metadata of all events already have a time. `source` names the file's own."""
    if OCCURRED_AT in _members(metadata):
        raise InvalidRequest(f"the metadata have {OCCURRED_AT}, which conflicts with {source}")


def storable(when: datetime) -> datetime:
    """Return `when`, or raise ValueError if no event can have that time."""
    if not (1 < when.year < 9999 or EARLIEST_US <= microseconds_of(when) <= LATEST_US):
        raise ValueError("is not a time in the years 1 to 9999: correct it")
    return when


def timed_records(rows: Iterable[TimedRow], lines: Lines, metadata: Metadata | None) -> Iterator[Record]:
    """Yield the events of `rows` with their times in microseconds. Raises InvalidRequest if a time stays ambiguous.

    `metadata` is raw JSON or None. Each event gets it with its time as a further key, and with no key encoded again.
    """
    others = bytes(metadata).strip()[1:-1].strip() if isinstance(metadata, msgspec.Raw) else b""
    beginning = b'{%b%b"%b":"' % (others, b"," * bool(others), OCCURRED_AT.encode())

    def timed(event: NewEvent, when: datetime) -> NewEvent:
        time_us = microseconds_of(when)
        with_time = msgspec.Raw(b'%b%b"}' % (beginning, timestamp(time_us).encode()))
        return msgspec.structs.replace(event, metadata=with_time, occurred_at=time_us)

    for row in resolved(in_runs(rows, lines), lines):
        misread = None if row.misread is None else timed(row.event, row.misread)
        yield Record(row.line, timed(row.event, row.when), misread=misread)


def _members(metadata: Metadata | None) -> Mapping[str, Any]:
    """Return the metadata as a mapping, decoding raw JSON if necessary."""
    if isinstance(metadata, msgspec.Raw):
        return msgspec.json.decode(metadata, type=dict[str, Any])
    return metadata if isinstance(metadata, Mapping) else {}
