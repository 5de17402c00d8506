"""Builds data directories with placeholders of lost events, at positions that a test chooses."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

from shoal.model.lost import placeholder
from shoal.model.machine.head import Head
from shoal.model.machine.machine import RowsAppended, StoreState
from shoal.model.machine.payload import prepare
from shoal.model.machine.stored_ids import encode_tags
from shoal.model.rows import EPOCH_US, Row
from shoal.model.time.event_time import FIRST_US
from shoal.storage.engine.store_db import StoreDb
from shoal.types import Limits, NewEvent
from tests.support.fixtures.nodes import opened, small

Planned = tuple[str, NewEvent | None]
"""A stream, and its next event. None stands for a lost event."""


def time_at(position: int) -> int:
    """The time of the event at a position. Events are a millisecond apart."""
    return FIRST_US + position * 1_000


async def with_gaps(data_dir: Path, planned: Sequence[Planned]) -> Path:
    """Make a data directory whose store `main` has these events, from position 1 on."""
    async with opened(small(data_dir)):
        pass
    await asyncio.to_thread(_fill, data_dir, planned)
    return data_dir


def _fill(data_dir: Path, planned: Sequence[Planned]) -> None:
    versions: dict[str, int] = {}
    changes = []
    for position, (stream_id, event) in enumerate(planned, 1):
        version = versions[stream_id] = versions.get(stream_id, -1) + 1
        row = _row(stream_id, version, position, event)
        changes.append(RowsAppended([row], [False], [(stream_id, Head(version))], row[EPOCH_US]))
    (path,) = data_dir.glob("db/*/main-*.db")
    store = StoreDb(path, cache_bytes=1 << 20)
    try:
        store.apply(changes, StoreState(len(planned), time_at(len(planned))))
        store.commit(store.db.applied_index, store.db.applied_term)
    finally:
        store.close()


def _row(stream_id: str, version: int, position: int, event: NewEvent | None) -> Row:
    time_us = time_at(position)
    if event is None:
        return placeholder(stream_id, version, position, time_at(position - 1))
    new = prepare(event, Limits(), position.to_bytes(16, "little"))
    payload = (new.data, new.content_type, new.metadata, new.metadata_type)
    tags = encode_tags(new.tags) if new.tags else None
    return (
        stream_id,
        version,
        position,
        new.event_id,
        new.event_type,
        time_us,
        *payload,
        tags,
        time_us,
        None,
    )
