"""The data of an in-memory store, in the form that the state machine reads."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence

from shoal.base.clock import Clock
from shoal.base.ids import pack
from shoal.base.wildcard import compile_wildcard
from shoal.errors import OtherHistory
from shoal.model.machine.head import Head, require_live
from shoal.model.machine.machine import (
    RowsAppended,
    SnapshotSaved,
    SnapshotsDeleted,
    StoreCommand,
    StoreState,
    StreamCut,
    StreamDeleted,
    TimesCorrected,
    decide,
)
from shoal.model.machine.removed_positions import NOTHING_REMOVED, Removed, last_match, merge_removed
from shoal.model.machine.stored_ids import StoredId, decode_tags, stored_id_of
from shoal.model.machine.subscriptions import (
    SubscriptionChanged,
    SubscriptionDeleted,
    SubscriptionResult,
    SubscriptionState,
)
from shoal.model.reads.query import check_reached, compile_query
from shoal.model.reads.related_ids import related_ids
from shoal.model.rows import (
    EVENT_ID,
    EVENT_TYPE,
    METADATA,
    METADATA_TYPE,
    POSITION,
    STREAM_ID,
    TAGS,
    VERSION,
    Row,
)
from shoal.model.time.corrections import corrected_rows
from shoal.model.time.timestamps import ALWAYS, Span, happened
from shoal.store.common.ports import Scope
from shoal.types import AppendedMany, Query, Snapshot


class Memory:
    """An in-memory store's event rows and stream heads, with the lookups that the state machine needs."""

    def __init__(self, name: str, clock: Clock) -> None:
        self.name = name
        self.clock = clock
        self.state = StoreState()
        self.rows: list[Row] = []
        self.heads: dict[str, Head] = {}
        self.saved: dict[tuple[str, int], Snapshot] = {}
        self.subscriptions: dict[str, SubscriptionState] = {}
        self.grown = asyncio.Condition()
        self.changes = 0
        self.history = "memory"
        self.removed = NOTHING_REMOVED

    def head(self, stream_id: str) -> Head | None:
        return self.heads.get(stream_id)

    def stored_id(self, stream_id: str, event_id: bytes | str) -> StoredId | None:
        for row in reversed(self.rows):
            if row[STREAM_ID] == stream_id and row[EVENT_ID] == event_id:
                return stored_id_of(row)
        return None

    def first_match(self, query: Query, after: int) -> int | None:
        matches = compile_query(query)
        return next(
            (row[POSITION] for row in self.readable() if row[POSITION] > after and selected(matches, row)),
            None,
        )

    def is_lost(self, position: int) -> bool:  # noqa: ARG002 - only a salvaged database has placeholders
        return False

    def removed_match(self, query: Query, after: int) -> int | None:
        position = last_match(query, self.removed.last_of)
        return position if position > after else None

    def subscription(self, name: str) -> SubscriptionState | None:
        return self.subscriptions.get(name)

    def revision(self, document_id: str) -> int:
        return max((version for name, version in self.saved if name == document_id), default=0)

    def require(self, history: str | None, position: int, pointer: str = "after") -> None:
        """Check that a client's `position` is valid in this store.

        Raises OtherHistory if `history` is not the store's history id. Raises InvalidRequest if `position` is beyond
        the last event.
        """
        if history and history != self.history:
            raise OtherHistory(history, self.history)
        check_reached(position, self.state.position, pointer)

    def live_head(self, stream_id: str) -> Head:
        """Return the head of a stream that has readable events. Raises StreamNotFound, StreamTombstoned."""
        return require_live(stream_id, self.head(stream_id))

    def readable(self) -> list[Row]:
        """The rows that are not deleted, ordered by position."""
        return [row for row in self.rows if self.visible(row)]

    def visible(self, row: Row) -> bool:
        head = self.heads[row[STREAM_ID]]
        return head.live and row[VERSION] >= head.visible_from

    async def run(self, command: StoreCommand) -> AppendedMany | SubscriptionResult | None:
        """Evaluate and apply one command, and wake the tasks that wait for events."""
        now_us = self.clock.wall().epoch_us
        decision = decide(self.state, self, command, now_us, now_us)
        match decision.change:
            case RowsAppended(rows=rows, heads=heads):
                self.rows.extend(rows)
                self.heads.update(heads)
            case StreamDeleted(stream_id=stream_id, head=head):
                self.heads[stream_id] = head
                self.forget(stream_id, None)
            case StreamCut(stream_id=stream_id, head=head, removed=removed):
                self.heads[stream_id] = head
                self.removed = merge_removed((self.removed, removed))
            case SnapshotSaved(command=saved, epoch_us=epoch_us):
                self.saved[saved.stream_id, saved.version] = Snapshot(
                    saved.stream_id,
                    saved.version,
                    epoch_us,
                    saved.data,
                    saved.content_type,
                    saved.metadata,
                    saved.metadata_type,
                )
            case SnapshotsDeleted(stream_id=stream_id, version=version):
                self.forget(stream_id, version)
            case TimesCorrected(before=before):
                self.rows = corrected_rows(self.rows, before, self.state.corrections)
            case SubscriptionChanged(state=state):
                self.subscriptions[state.name] = state
            case SubscriptionDeleted(name=name):
                self.subscriptions.pop(name, None)
        async with self.grown:
            self.changes += 1
            self.grown.notify_all()
        return decision.result

    def removable(self, stream_id: str, end: int) -> tuple[list[Row], Removed]:
        """Return a stream's readable rows before version `end`, and the last position of each type and tag in them."""
        rows = [row for row in self.readable() if row[STREAM_ID] == stream_id and row[VERSION] < end]
        tags = {tag: row[POSITION] for row in rows if row[TAGS] is not None for tag in decode_tags(row[TAGS])}
        last = rows[-1][POSITION] if rows else 0
        return rows, Removed(last, {row[EVENT_TYPE]: row[POSITION] for row in rows}, tags)

    def covering(self, stream_id: str, last: int) -> Snapshot | None:
        """Return the stream's latest snapshot at or before version `last`, or None."""
        versions = [version for name, version in self.saved if name == stream_id and version <= last]
        return self.saved[stream_id, max(versions)] if versions else None

    def forget(self, stream_id: str, version: int | None) -> None:
        """Remove the stream's snapshot at `version`, or all its snapshots if `version` is None."""
        for key in [key for key in self.saved if key[0] == stream_id and version in (None, key[1])]:
            del self.saved[key]


class MemoryLookups:
    """Implements `Lookups` by scanning rows."""

    def __init__(self, rows: list[Row], scope: Scope) -> None:
        matchers = [compile_wildcard(pattern) for pattern in scope.patterns or ("*",)]
        self._rows = {row[POSITION]: row for row in rows if any(match(row[STREAM_ID]) for match in matchers)}

    def positions_of(self, event_id: str, stream_id: str | None = None) -> list[int]:
        packed = pack(event_id)
        return [
            at
            for at, row in self._rows.items()
            if row[EVENT_ID] == packed and stream_id in (None, row[STREAM_ID])
        ]

    def row_at(self, position: int) -> Row:
        return self._rows[position]

    def related(self, key: str, value: str, low: int, high: int) -> Iterator[Row]:
        for at, row in self._rows.items():
            if low <= at <= high and related_ids(row[METADATA], row[METADATA_TYPE]).get(key) == value:
                yield row

    def placeholders(self, low: int, high: int, count: int) -> list[Row]:  # noqa: ARG002 - a store in memory has none
        return []


def selected(matches: Callable[[str, str, Sequence[str]], bool], row: Row, when: Span = ALWAYS) -> bool:
    """Whether an event matches the predicate and happened within the time range."""
    return matches(
        row[STREAM_ID], row[EVENT_TYPE], () if row[TAGS] is None else decode_tags(row[TAGS])
    ) and when.has(happened(row))
