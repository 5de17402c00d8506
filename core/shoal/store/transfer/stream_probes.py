"""Asks a store about many streams at once, so that an import needs no read for each.

A *probe* is an append with an impossible version. It stores nothing, and its refusal answers a question. Unlike a read,
it also finds the ids of removed events, and needs no token that may read.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from shoal.errors import (
    BodyTooLarge,
    EventDeleted,
    EventIdReused,
    Forbidden,
    InvalidRequest,
    StreamTombstoned,
    WrongExpectedVersion,
)
from shoal.store.api import Store
from shoal.store.common.beginnings import MOST_STREAMS, FirstEvent
from shoal.store.transfer.together import CALLS_AT_ONCE
from shoal.types import MAX_VERSION, NO_STREAM, Limits, NewEvent, StreamWrite

GROUP_STREAMS: Final = Limits().writes_per_append
"""The most streams that share a request."""
REFUSALS: Final = (
    WrongExpectedVersion,
    EventDeleted,
    EventIdReused,
    InvalidRequest,
    Forbidden,
    StreamTombstoned,
)
"""The errors by which a node refuses an append for its content or its streams."""


async def are_new(stream_ids: Sequence[str], store: Store) -> bool:
    """Return whether none of the streams exists."""
    # The node names the first stream that has another version than expected, and the last one always has.
    versions = [*[NO_STREAM] * (len(stream_ids) - 1), MAX_VERSION]
    probe = [NewEvent("probe", None)]
    try:
        await store.streams.append_many(
            [StreamWrite(*each, probe) for each in zip(stream_ids, versions, strict=True)]
        )
    except WrongExpectedVersion as error:
        return error.actual == NO_STREAM
    except BodyTooLarge:  # this node allows fewer streams in an append
        if half := len(stream_ids) // 2:
            return await are_new(stream_ids[:half], store) and await are_new(stream_ids[half:], store)
    except REFUSALS:  # the import reports those
        pass
    return False


async def missing_among(store: Store, stream_ids: Sequence[str]) -> set[str]:
    """Return streams that certainly do not exist. Those that share a probe with an existing one are left out."""
    missing: set[str] = set()
    for at in range(0, len(stream_ids), GROUP_STREAMS):
        # So few streams are read in one round trip.
        if len(some := stream_ids[at : at + GROUP_STREAMS]) > CALLS_AT_ONCE and await are_new(some, store):
            missing.update(some)
    return missing


async def whole_among(store: Store, stream_ids: Sequence[str]) -> set[str]:
    """Return streams that the store certainly has from version 0."""
    whole: set[str] = set()
    left = [FirstEvent(stream_id, 0, 0) for stream_id in stream_ids]
    # The read of each stream names the one that is refused.
    with suppress(Forbidden, InvalidRequest):
        while len(left) > CALLS_AT_ONCE:
            starts = await store._starts(left[:MOST_STREAMS], None)  # noqa: SLF001 - only for exports and imports
            # `recreated` says that the stream began with the given version.
            whole.update(
                first.stream_id
                for first, start in zip(left, starts, strict=False)
                if start.recreated and start.begins_at is None
            )
            del left[: len(starts)]
    return whole
