"""The size of an event in memory and in messages, including its metadata, tags and names."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.model.machine.commands import Append, Proposal, ProposedEvent, Write, encode
from shoal.model.rows import DATA, EVENT_ID, EVENT_TYPE, METADATA, STREAM_ID, TAGS, Row

EVENT_ROW_BYTES = 130
"""The database's overhead per event in bytes, for indexes, timestamps and the hash chain."""


def row_bytes(row: Row) -> int:
    """The size of a recorded event: data, metadata, tags, id, type and stream."""
    size = len(row[STREAM_ID]) + len(row[EVENT_ID]) + len(row[EVENT_TYPE]) + len(row[DATA])
    if row[METADATA] is not None:
        size += len(row[METADATA])
    if row[TAGS] is not None:
        size += len(row[TAGS])
    return size


def proposed_bytes(event: ProposedEvent) -> int:
    """The size of an event to append: data, metadata, tags, id and type. Names are counted in characters."""
    size = len(event.event_id) + len(event.event_type) + len(event.data)
    if event.metadata is not None:
        size += len(event.metadata)
    if event.tags is not None:
        size += sum(map(len, event.tags))
    return size


def entry_bytes(writes: Sequence[Write]) -> int:
    """The exact size of an append in the journal and between nodes. This is slow, so use it for large appends only."""
    return len(encode(Proposal(0, 0, [Append("", list(writes))])))
