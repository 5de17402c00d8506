"""The database queries that find an event's causes and effects, for causation chains and graphs."""

# To find the effects of the event "a", `related` looks for events with the causation id "a" in their metadata. They can
# lie in three consecutive ranges of positions:
#
# 1. Up to `_unindexed`, the events are in SQLite, but the background has not yet added them to the index `related`.
# 2. From there up to `_base`, they are in that index.
# 3. After `_base`, they are in the tail in memory.
#
# `_not_indexed` serves the first and the third range.
#
# A damaged store must not return altered events, so it runs only statements whose `@reads` says which events to check.
# Searches for positions need no check (`no_payloads`). Whole events are read with `sound_rows`, which raises at an
# altered one, so nothing is left to check afterwards (`only_sound`). Placeholders are checked as a result's `rows`.

from __future__ import annotations

import json
from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import cached_property, partial
from typing import Any, Final

import apsw

from shoal.base.ids import pack
from shoal.model.reads.related_ids import related_ids
from shoal.model.rows import EVENT_ID, METADATA, METADATA_TYPE, POSITION, STREAM_ID, Row
from shoal.storage.extents import (
    Extent,
    no_payloads,
    only_sound,
    reads,
    sound_rows,
)
from shoal.storage.filters import JOINS, READABLE, VISIBLE, fields, visible_arguments
from shoal.storage.queries.placeholders import placeholders_in
from shoal.storage.tables.related_index import index_key, unindexed_through
from shoal.store.common.ports import Bounds, ScanView

_BUCKETS: Final = 16_384


@reads(no_payloads)
def _search(connection: apsw.Connection, sql: str, bindings: Any) -> apsw.Cursor:
    """Run a statement that only finds the positions of events, which `sound_rows` then reads."""
    return connection.execute(sql, bindings)


@reads(lambda found, *_: Extent(rows=found or ()))
def _placeholders(connection: apsw.Connection, view: ScanView, bounds: Bounds) -> list[Row]:
    return [*placeholders_in(connection, view, bounds)]


class StoreLookups:
    """The database lookups for tracing the causes and effects of events, within one read transaction.

    Implements `shoal.store.common.causation_walk.Lookups`.
    """

    def __init__(self, connection: apsw.Connection, view: ScanView) -> None:
        self._execute = partial(_search, connection)
        self._rows = partial(sound_rows, connection)
        self._placeholders = partial(_placeholders, connection, view)
        self._base = view.base
        self._visible = visible_arguments(view) | {"base": view.base}
        self._unindexed = min(unindexed_through(connection), view.base)
        """The table `related` is complete only for the events after this position."""
        # READABLE leaves out the events that SQLite shows as deleted. VISIBLE also applies the view's restrictions, and
        # is slower. A chain of causes takes one query per event, so VISIBLE is used only if there is a restriction.
        restricted = view.hidden or view.scope.patterns or not view.scope.system
        self._source = (
            f"FROM event e {JOINS} WHERE {VISIBLE if restricted else READABLE} AND e.position <= :base"
        )
        self._select = f"SELECT s.name, {fields(connection)} {self._source}"
        self._tail = {row[POSITION]: row for row in view.tail}
        self._tail_by_id: dict[bytes | str, list[Row]] = defaultdict(list)
        for row in view.tail:
            self._tail_by_id[row[EVENT_ID]].append(row)
        self._last_found: dict[int, Row] = {}

    def positions_of(self, event_id: str, stream_id: str | None = None) -> list[int]:
        """Return the ascending positions of the events with this id, in all streams or in one."""
        packed = pack(event_id)
        condition = (
            "AND e.event_id = :id" if stream_id is None else "AND e.event_id = :id AND s.name = :stream"
        )
        arguments = self._visible | {"id": packed, "stream": stream_id}
        # Two rows show whether the id is unique. If it is not, only the positions of all its events are read.
        rows = self._rows(f"{self._select} {condition} LIMIT 2", arguments)
        self._last_found = {row[POSITION]: row for row in rows}  # saves `row_at` a statement
        stored = [*self._last_found]
        if len(stored) > 1:
            sql = f"SELECT json_group_array(e.position) {self._source} {condition}"
            stored = sorted(json.loads(self._execute(sql, arguments).get))
        in_tail = self._tail_by_id.get(packed, ())
        return stored + [row[POSITION] for row in in_tail if stream_id in (None, row[STREAM_ID])]

    def row_at(self, position: int) -> Row:
        """Return the event at a position that `positions_of` returned."""
        return self._last_found.get(position) or next(self._rows_at([position]))

    def related(self, key: str, value: str, low: int, high: int) -> Iterator[Row]:
        """Yield the events from position `low` to `high` whose metadata has `value` under `key`, in order."""
        for row in self._rows_at(self._candidates(key, value, low, high)):
            if related_ids(row[METADATA], row[METADATA_TYPE]).get(key) == value:
                yield row

    def placeholders(self, low: int, high: int, count: int) -> list[Row]:
        """Return the first `count` placeholders of lost events from position `low` to `high`."""
        return self._placeholders(Bounds(low, high, "forward", count, 0))

    def _rows_at(self, positions: Iterable[int]) -> Iterator[Row]:
        for position in positions:
            if position in self._tail:
                yield self._tail[position]
            else:
                yield from [
                    *self._rows(f"{self._select} AND e.position = :at", self._visible | {"at": position})
                ]

    def _candidates(self, key: str, value: str, low: int, high: int) -> Iterator[int]:
        """Yield the ascending positions that may match. Ids are hashed or shortened, so the caller must compare."""
        unindexed = [
            at for at in self._not_indexed.get(hash((key, value)) % _BUCKETS, ()) if low <= at <= high
        ]
        yield from (at for at in unindexed if at <= self._base)
        if self._unindexed < self._base:
            sql = "SELECT position FROM related WHERE id = ? AND position BETWEEN ? AND ? ORDER BY position"
            bounds = max(low, self._unindexed + 1), min(high, self._base)
            with closing(self._execute(sql, (index_key(key, value), *bounds))) as found:
                yield from (at for (at,) in found)
        yield from (at for at in unindexed if at > self._base)

    @cached_property
    def _not_indexed(self) -> dict[int, array[int]]:
        """An in-memory hash table of the events that are not yet in the `related` index.

        One scan builds the table, which then serves all lookups for one causation graph. To save memory, it stores only
        event positions, at 8 bytes each.
        """
        sql = "SELECT position, metadata, metadata_type FROM event WHERE position <= ? AND metadata NOT NULL"
        stored: Iterable[Any] = self._execute(sql, (self._unindexed,))
        in_tail = ((at, row[METADATA], row[METADATA_TYPE]) for at, row in self._tail.items())
        buckets: dict[int, array[int]] = defaultdict(partial(array, "q"))
        for part in (stored, in_tail):
            for position, metadata, media_type in part:
                for bucket in {hash(pair) % _BUCKETS for pair in related_ids(metadata, media_type).items()}:
                    buckets[bucket].append(position)
        return buckets


@reads(only_sound)
def causation_lookups(connection: apsw.Connection, view: ScanView) -> StoreLookups:
    """Return the lookups by event id and by related id. They are valid until the query ends."""
    return StoreLookups(connection, view)
