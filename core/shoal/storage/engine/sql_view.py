"""Reads the data that the state machine needs from a store's file, for new commands and during replay."""

from __future__ import annotations

import apsw

from shoal.model.machine.head import Head
from shoal.model.machine.stored_ids import StoredId
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.storage.engine.soundness import check_head
from shoal.storage.engine.store_db import StoreDb
from shoal.storage.extents import (
    Extent,
    reads,
)
from shoal.storage.queries import queries
from shoal.store.common.ports import Need, ReadSet
from shoal.types import MAX_VERSION, Query


class SqlView:
    """A store's state as of the last applied entry, read through the writer's SQLite connection.

    Methods answer from memory when they can, because any use of the connection first writes out the buffered rows.
    """

    def __init__(self, store: StoreDb) -> None:
        self._store = store

    def head(self, stream_id: str) -> Head | None:
        return _head(self._store.connection, stream_id)

    def stored_id(self, stream_id: str, event_id: bytes | str) -> StoredId | None:
        return queries.stored_ids(self._store.connection, stream_id, [event_id]).get(event_id)

    def first_match(self, query: Query, after: int) -> int | None:
        hit = queries.first_match(self._store.connection, query, after + 1, MAX_VERSION)
        # A hit without a stream only says that a removed event may have matched, which `removed_match` reports.
        return None if hit is None or hit.stream_id is None else hit.position

    def is_lost(self, position: int) -> bool:
        return queries.is_placeholder(self._store.connection, position)

    def removed_match(self, query: Query, after: int) -> int | None:
        return queries.removed_match(self._store.connection, query, after)

    def subscription(self, name: str) -> SubscriptionState | None:
        return self._store.subscription(name)

    def revision(self, document_id: str) -> int:
        return _revision(self._store.connection, document_id)


def _head(connection: apsw.Connection, stream_id: str) -> Head | None:
    found = queries.head(connection, stream_id)
    if found is not None:
        check_head(connection, stream_id, for_append=True)
    return found


def _revision(connection: apsw.Connection, document_id: str) -> int:
    # A document is stored as a snapshot whose version is its revision. The keys here are those versions.
    return max(queries.snapshot_sizes(connection, document_id), default=0)


def _of_need(_found: ReadSet | None, need: Need) -> Extent:
    # These reads return no payloads, so the extent has no range. A single stream is given so that an error can name it.
    streams = {*need.heads, *need.ids}
    return Extent(streams.pop() if len(streams) == 1 else None)


@reads(_of_need)
def fetch_one(connection: apsw.Connection, need: Need) -> ReadSet:
    """Read the data that `need` lists from one store. `connection` must give all reads the same consistent view."""
    found = ReadSet()
    for stream_id in need.heads:
        found.heads[stream_id] = _head(connection, stream_id)
    # Most ids are new, so one query first rules out the streams that cannot have any of theirs.
    for stream_id in queries.streams_that_may_have(connection, need.ids):
        for event_id, stored in queries.stored_ids(connection, stream_id, need.ids[stream_id]).items():
            found.ids[stream_id, event_id] = stored
    for document_id in need.revisions:
        found.revisions[document_id] = _revision(connection, document_id)
    return found
