"""Checks that a store's indexes have exactly the entries that its rows call for.

Looking each event up in each index would read a page for every entry. Instead, the events and the index are each read
in their own order, and both toggle a hash of each entry in a checksum for its range of positions. Only the ranges whose
checksum does not return to zero are compared entry by entry. That comparison alone reports damage, because removing
events between the two readings also leaves a checksum behind.
"""

# For example, the index of types lacks the event at position 70. The scan of the events XORs the hash of that entry
# into the checksum of its range (`toggle_event`), and the scan of the index (`summing`) never takes it out again. In
# that range, `surplus` then looks up the event of each entry, and `missing` the entries of each event, which finds it.
#
# A `Scan` only describes such a reading, and `StoreVerifier` runs it. It has a `Tree` (a table or one of its indexes,
# called `e` in SQL), the columns that sort the tree, the columns to read, and a function that checks one row. That
# function may return how many further rows its work counts as. `ends` stops the scan at a key. A method returns None in
# place of a scan if there is nothing to check.

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import apsw
import msgspec

from shoal.accel.hash import xxh3_64
from shoal.model.machine.stored_ids import decode_tags
from shoal.storage.tables import deletions_db, related_index
from shoal.storage.tables.related_index import index_keys, unindexed_through
from shoal.storage.tables.schema import SUBSCRIPTIONS_SINCE, schema_of
from shoal.storage.tables.slices import Scan, Tree

RANGES: Final = 32
INDEXED: Final = "e.position, e.stream, e.version, e.event_id, e.type, e.tags, e.metadata, e.metadata_type"
"""The columns of an event from which its index entries are made."""
EVENTS: Final = Tree("event")
_encode = msgspec.msgpack.Encoder().encode

LookUp = Callable[[str, Sequence[Any]], list[Any] | None]
"""Runs a query and returns its rows, or None if they cannot be read."""


class EventIndex(NamedTuple):
    """An index of events. An entry consists of the `values` and a position.

    `key` names the columns by which it is sorted, and `since` is the number of the migration that created it.
    """

    title: str
    tree: Tree
    key: tuple[str, ...]
    values: tuple[str, ...]
    joins: str = ""
    since: int = 1


_BY_STREAM = EventIndex(
    "the index of streams", Tree("event", "event_by_stream"), ("stream", "version"), ("e.stream", "e.version")
)
_BY_ID = EventIndex(
    "the index of ids", Tree("event", "event_by_id"), ("event_id", "stream"), ("e.event_id", "e.stream")
)
_BY_TYPE = EventIndex("the index of types", Tree("event", "event_by_type"), ("type", "position"), ("e.type",))
_TAGGED = EventIndex(
    "the tag index", Tree("tagged"), ("tag", "position"), ("g.name",), "LEFT JOIN tag g ON g.id = e.tag"
)
_RELATED = EventIndex(
    "the index of causation and correlation ids",
    Tree("related"),
    ("id", "position"),
    ("e.id",),
    since=related_index.SINCE,
)
EVENT_INDEXES: Final = (_BY_STREAM, _BY_ID, _BY_TYPE, _TAGGED, _RELATED)


class OtherIndex(NamedTuple):
    """An index of a table other than `event`. `key` is the table's key, and `rows` the tree that it sorts."""

    rows: Tree
    key: tuple[str, ...]
    name: str
    columns: tuple[str, ...]
    since: int = 1
    only: str = "1"
    """The SQL condition of a partial index."""


PARKED: Final = Tree("parked", "sqlite_autoindex_parked_1")
_PARKED = partial(OtherIndex, PARKED, ("subscription", "position"), since=SUBSCRIPTIONS_SINCE)
OTHER_INDEXES: Final = (
    *(
        OtherIndex(Tree(table), ("id",), f"sqlite_autoindex_{table}_1", ("name",))
        for table in ("stream", "type", "tag")
    ),
    _PARKED("parked_replaying", (), only="replaying"),
    _PARKED("parked_by_stream", ("stream",)),
    OtherIndex(
        Tree("deletion"),
        ("stream",),
        "deletion_by_total",
        ("total",),
        deletions_db.SINCE,
        "known_from <= version",
    ),
    OtherIndex(
        Tree("deleted_id", "sqlite_autoindex_deleted_id_1"),
        ("stream", "event_id"),
        "deleted_id_by_version",
        ("stream", "version"),
        deletions_db.SINCE,
    ),
)


class Checksums(msgspec.Struct):
    """The checksums of the index entries at positions 1 to `head`: one for each index and range of positions."""

    head: int = 0
    of_index: dict[str, list[int]] = msgspec.field(
        default_factory=lambda: {index.title: [0] * RANGES for index in EVENT_INDEXES}
    )
    checked_by_sqlite: bool = False
    """Whether SQLite has just compared the events with its own indexes, which leaves those of tags and metadata."""

    def toggle(self, index: EventIndex, entry: Sequence[Any]) -> None:
        """Add an entry, or take it out again. Its last value is the position."""
        if 0 < entry[-1] <= self.head:
            self.of_index[index.title][(entry[-1] - 1) * RANGES // self.head] ^= xxh3_64(_encode(entry))

    def toggle_event(self, event: Sequence[Any], unindexed: int) -> None:
        """Add all entries of an event. The arguments are those of `entries_of`."""
        # Columns 0, 5 and 6 are the position, the tags and the metadata. `tree.by` is set for SQLite's own indexes.
        if 0 < event[0] <= self.head and (not self.checked_by_sqlite or event[5] or event[6]):
            at = (event[0] - 1) * RANGES // self.head
            for index, entry in entries_of(event, unindexed):
                if not (self.checked_by_sqlite and index.tree.by):
                    self.of_index[index.title][at] ^= xxh3_64(_encode(entry))

    def differ_at(self, index: EventIndex, position: int) -> bool:
        """Whether the index and the events seemed to differ in the range that contains `position`."""
        in_range = 0 < position <= self.head
        return in_range and self.of_index[index.title][(position - 1) * RANGES // self.head] != 0

    def differing(self) -> Iterator[tuple[int, int]]:
        """Yield each range in which some index seemed to differ, as the position before it and its last position."""
        for n, sums in enumerate(zip(*self.of_index.values(), strict=True)):
            if any(sums):
                # Both divisions round up.
                yield -(-n * self.head // RANGES), -(-(n + 1) * self.head // RANGES)


def entries_of(event: Sequence[Any], unindexed: int) -> list[tuple[EventIndex, tuple[Any, ...]]]:
    """Return the index entries of an event's `INDEXED` columns. Related ids are indexed behind position `unindexed`."""
    position, stream, version, event_id, kind, tags, metadata, media_type = event
    entries: list[tuple[EventIndex, tuple[Any, ...]]] = [
        (_BY_STREAM, (stream, version, position)),
        (_BY_ID, (event_id, stream, position)),
        (_BY_TYPE, (kind, position)),
    ]
    if tags is not None:
        entries += [(_TAGGED, (tag, position)) for tag in _tags_of(tags)]
    if metadata is not None and position > unindexed:
        entries += [(_RELATED, (key, position)) for key in index_keys(metadata, media_type)]
    return entries


def _tags_of(raw: bytes) -> set[str]:
    try:
        return set(decode_tags(raw))
    except msgspec.MsgspecError:
        return set()  # the hash chain check reports these damaged tags


class IndexScans:
    """Makes the scans that check indexes. `report` takes a place in the store, and what is wrong there.

    The events at the `altered` positions are known to be wrong, so the indexes are not blamed for differing from them.
    """

    def __init__(
        self,
        connection: apsw.Connection,
        sums: Checksums,
        look_up: LookUp,
        report: Callable[[str, str], None],
        altered: Container[int],
    ) -> None:
        self._connection = connection
        self._sums = sums
        self._look_up = look_up
        self._report = report
        self._altered = altered

    def summing(self, index: EventIndex, stored_head: int) -> Scan | None:
        """Take the entries of an index out of the checksums."""

        def check(entry: Sequence[Any]) -> None:
            # An entry ends with its position. No checksum covers one outside the store, so it is compared at once.
            if not 0 < entry[-1] <= stored_head:
                self._compare_entry(index, entry)
            self._sums.toggle(index, entry)

        scan = self._of(index, check)
        # SQLite has compared this index already, so the scan only opens it, and ends at its first entry.
        if scan and self._sums.checked_by_sqlite and index.tree.by:
            return scan._replace(ends=lambda _: True)  # SQLite does not notice that a whole index is missing
        return scan

    def surplus(self, index: EventIndex) -> Scan | None:
        """Find the entries that no event calls for, in the ranges whose checksums differ."""

        def check(entry: Sequence[Any]) -> None:
            if self._sums.differ_at(index, entry[-1]):
                self._compare_entry(index, entry)

        return self._of(index, check) if any(self._sums.of_index[index.title]) else None

    def missing(self, last: int) -> Scan:
        """Find the events up to position `last` that an index lacks, in the ranges whose checksums differ."""
        unindexed = unindexed_through(self._connection)

        def check(event: Sequence[Any]) -> int:
            entries = [] if event[0] in self._altered else entries_of(event, unindexed)
            for index, entry in entries:
                if self._sums.differ_at(index, entry[-1]):
                    same = " AND ".join(f"{value} = ?" for value in (*index.values, "e.position"))
                    sql = f"SELECT 1 FROM {index.tree.named('e')} {index.joins} WHERE {same}"  # noqa: S608 - constants
                    # None would mean that the index cannot be read, which is no disagreement.
                    if self._look_up(sql, entry) == []:
                        self._disagrees(index, entry)
            return len(entries)

        return Scan(EVENTS, ("position",), INDEXED, check, ends=lambda key: key[0] > last)

    def _of(self, index: EventIndex, check: Callable[[Sequence[Any]], None]) -> Scan | None:
        if schema_of(self._connection) < index.since:
            return None
        return Scan(index.tree, index.key, ", ".join([*index.values, "e.position"]), check, index.joins)

    def _compare_entry(self, index: EventIndex, entry: Sequence[Any]) -> None:
        if entry[-1] in self._altered:
            return
        events = self._look_up(f"SELECT {INDEXED} FROM {EVENTS.named('e')} WHERE position = ?", entry[-1:])  # noqa: S608 - constants
        if events is not None and not any((index, entry) in entries_of(each, 0) for each in events):
            self._disagrees(index, entry)

    def _disagrees(self, index: EventIndex, entry: Sequence[Any]) -> None:
        self._report(f"position {entry[-1]}", f"{index.title} does not agree with the event")

    def other(self, index: OtherIndex, *, from_rows: bool) -> Scan | None:
        """Look each row of a table up in its index, or each entry of the index in the table."""
        if schema_of(self._connection) < index.since:
            return None
        entries = Tree(index.rows.table, index.name)
        columns = tuple(dict.fromkeys(index.columns + index.key))
        source, key, target = (
            (index.rows, index.key, entries) if from_rows else (entries, columns, index.rows)
        )
        same = " AND ".join(f"{column} = ?" for column in columns)
        sql = f"SELECT 1 FROM {target.named('e')} WHERE {same} AND {index.only}"  # noqa: S608 - constants

        def check(row: Sequence[Any]) -> None:
            if self._look_up(sql, row) == []:
                self._report(
                    str(index.rows), f"its index {index.name} does not agree with the row {row!r:.200}"
                )

        return Scan(source, key, ", ".join(columns), check, only=index.only)
