"""Collects what is left of one store in a scratch database, so that memory does not limit the size of the store.

A *tree* is a table or an index of the damaged file, and a *gap* is a place where it may lack rows. A tree without gaps
is *whole*. `Evidence.read` walks each tree, notes the indexes that lack some of the events found, and then searches the
pages that no tree leads to. Rows from backups and the journal come later, through `add`.

A row may thus be found several times, in different states. The copies are kept side by side, with their `source` (see
`FoundIn`), and other modules choose among them. A row with a digest is checked as it is added, and `mended` repairs a
single flipped bit. Events are added unchecked, because their hashes depend on the events before them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum
from pathlib import Path
from typing import Any, Final

import apsw
import msgspec

from shoal.salvage.digests import mended
from shoal.salvage.sqlite_pages import Found, Gap, Origin, SqliteFile
from shoal.storage.tables.event_row import EventRow
from shoal.storage.tables.hash_chain import row_digest
from shoal.system.ownership import prepare_file

_SCRATCH: Final = """
    PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF; PRAGMA cache_size=-32768; PRAGMA locking_mode=EXCLUSIVE;
    BEGIN;
    CREATE TABLE candidate (
        number INTEGER PRIMARY KEY, source INTEGER, position INTEGER, stream INTEGER, version INTEGER, type, event_id,
        own_id, epoch_us, reading_us, data, content_type, metadata, metadata_type, tags, chain, occurred_us
    );
    CREATE INDEX candidate_by_stream ON candidate (stream, version, source);
    CREATE INDEX candidate_by_position ON candidate (position);
    CREATE TABLE by_stream (
        stream INTEGER, version INTEGER, position INTEGER, PRIMARY KEY (stream, version, position)
    ) WITHOUT ROWID;
    CREATE INDEX by_stream_position ON by_stream (position);
    CREATE TABLE by_id (
        stream INTEGER, position INTEGER, event_id, indexed INTEGER, PRIMARY KEY (position, stream, event_id)
    ) WITHOUT ROWID;
    CREATE INDEX by_id_id ON by_id (event_id, stream);
    CREATE INDEX by_id_stream ON by_id (stream, position);
    CREATE TABLE by_type (position INTEGER PRIMARY KEY);
    CREATE TABLE claim (
        kind TEXT, id INTEGER, name TEXT, witness TEXT, PRIMARY KEY (kind, id, name, witness)
    ) WITHOUT ROWID;
    CREATE TABLE named (kind TEXT, id INTEGER, name TEXT, PRIMARY KEY (kind, id), UNIQUE (kind, name)) WITHOUT ROWID;
    CREATE TABLE head (name TEXT, source INTEGER, page INTEGER, version, visible_from, tombstoned, chain);
    CREATE INDEX head_by_name ON head (name);
    CREATE TABLE deletion (
        source INTEGER, stream INTEGER, version, chain, known_from, epoch_us, total, life_from, uncounted
    );
    CREATE INDEX deletion_by_stream ON deletion (stream);
    CREATE TABLE removal (stream INTEGER, name TEXT PRIMARY KEY, visible_from, tombstoned, recreated_from);
    CREATE INDEX removal_by_stream ON removal (stream);
    CREATE TABLE reclaim (stream INTEGER PRIMARY KEY);
    CREATE TABLE first_size (stream INTEGER PRIMARY KEY, bytes INTEGER);
    CREATE TABLE other (tree TEXT, source INTEGER, fields BLOB);
    CREATE INDEX other_by_tree ON other (tree, source);
    CREATE TABLE roll_up (source INTEGER, stream, life, start_us, interval_us, end_us, data);
    CREATE INDEX roll_up_by_key ON roll_up (stream, life, start_us, interval_us, source);
    CREATE TABLE roll_up_key (
        stream, life, start_us, interval_us, PRIMARY KEY (stream, start_us, interval_us, life)
    ) WITHOUT ROWID;
    CREATE TABLE rolled_up (source INTEGER, stream, life, count, checksum);
    CREATE INDEX rolled_up_by_life ON rolled_up (stream, life);
    CREATE TABLE logged_delete (name TEXT PRIMARY KEY);
    CREATE TABLE kept_roll_up (name TEXT, life INTEGER, copy INTEGER);
    CREATE TABLE kept (
        position INTEGER PRIMARY KEY, stream INTEGER, version INTEGER, candidate INTEGER, verified INTEGER,
        UNIQUE (stream, version)
    );
    CREATE TABLE stream (
        id INTEGER PRIMARY KEY, name TEXT UNIQUE, version INTEGER, visible_from INTEGER, tombstoned INTEGER,
        first INTEGER, certain INTEGER, chain BLOB, deletion BLOB
    );
    CREATE TABLE run (before INTEGER, stream INTEGER, last INTEGER, first INTEGER, after INTEGER);
    CREATE INDEX run_by_end ON run (before);
    CREATE TABLE theirs (kind, id, name, PRIMARY KEY (kind, id)) WITHOUT ROWID;
    CREATE TABLE used_id (stream, event_id, PRIMARY KEY (stream, event_id)) WITHOUT ROWID;
    CREATE TABLE unplaced (position INTEGER, digest BLOB, stream TEXT, fields BLOB, UNIQUE (digest, position));
    CREATE INDEX unplaced_by_position ON unplaced (position);
    CREATE TABLE guess (position INTEGER PRIMARY KEY, stream INTEGER, version INTEGER)
"""
"""The tables of the scratch database.

- `candidate` has every copy of an event row, and `by_stream`, `by_id` and `by_type` have the entries of the indexes.
  `by_id` also gets the ids in the rows, which are not `indexed`.
- `claim` has each name that was found for the id of a stream, type or tag. Its `witness` is no cluster member, but
  the kind of place that had the name: a row, an altered row, an index or a backup. `named` has the true names.
- `head` and `deletion` have the copies of these rows that match their digests, however old they are.
- `removal` has how far each stream was deleted or cut in any state of the file, even a later one than can be read.
- `reclaim` has the streams whose removed events still had rows, and `first_size` the recorded size of each stream's
  first block of versions. Both help to rule out that a stream was deleted.
- `other` has the rows of the tables that are copied as they are.
- `roll_up` has every intact copy of a roll-up, `roll_up_key` the entries of their index, and `rolled_up` the copies of
  their checksums. `logged_delete` has the streams that the journal's entries up to the file's state tried to delete.
  `kept_roll_up` has the copies that the new store gets.
- `kept` has the events of the new store. One without a candidate is lost, and gets a placeholder. It is
  `verified` if its position is known.
- `stream` has the streams of the new store, whose rows begin at version `first`, chained to `chain`.
- `theirs` has the names in one backup, `unplaced` the events of the export, and `used_id` reveals repeated ids.
- `run` and `guess` serve to find positions for lost events.
"""
COPIED: Final = {"snapshot": 2, "subscription": 1, "parked": 2, "removed": 2, "deleted_id": 2}
"""The tables that are copied as they are, and the number of columns in the key of each."""
EVENT_TREES: Final = ("event", "event_by_stream", "event_by_id", "event_by_type")
ROLL_UP_TREES: Final = ("roll_up", "roll_up_by_time", "rolled_up")
_NAME_INDEXES: Final = {f"sqlite_autoindex_{kind}_1": kind for kind in ("stream", "type", "tag")}
_PLAIN: Final = {
    "event_by_stream": "INSERT OR IGNORE INTO by_stream VALUES (?1, ?2, ?3)",
    "event_by_id": "INSERT OR IGNORE INTO by_id VALUES (?2, ?3, ?1, 1)",
    # Only the position is kept. The condition mentions the other two values, so that all three can be bound.
    "event_by_type": "INSERT OR IGNORE INTO by_type SELECT ?2 WHERE ?1 NOT NULL OR ?3",
    "reclaim": "INSERT OR IGNORE INTO reclaim VALUES (?1)",
    "stream_size": "INSERT OR IGNORE INTO first_size SELECT ?1, ?3 WHERE ?2 = 0",
}
"""The trees whose entries are inserted without checking a digest. Each statement gets all values of an entry."""
_READ: Final = (
    "stream",
    "type",
    "tag",
    "deletion",
    "event",
    *COPIED,
    *_NAME_INDEXES,
    *_PLAIN,
    *ROLL_UP_TREES,
)
_EVENT_COLUMNS: Final = 15
_LACKS_ROWS: Final = "it lacks rows, so a page is outdated"


class FoundIn(IntEnum):
    """Where a row was found, best first. Rows up to ORPHAN are taken to be in use in the damaged file.

    A DOUBTFUL row is on a page of its tree, but unlisted or out of order. An ORPHAN is on a page that no tree leads to.
    A FREE row is on a page that is no longer in use, so it may have been changed or deleted since.
    """

    TREE = 0
    DOUBTFUL = 1
    ORPHAN = 2
    BACKUP = 3
    FREE = 4
    JOURNAL = 5


class Candidate(EventRow[bytes | None], frozen=True, kw_only=True):
    """A copy of an event row. `type` is the id of the type in the damaged file, or else its name."""

    number: int
    source: int

    @classmethod
    def of(cls, fields: Sequence[Any]) -> Candidate:
        """Return the copy in a row of the table `candidate`."""
        return cls(*fields[2:], number=fields[0], source=fields[1])


class Evidence:
    """The scratch database of one store. `gaps` has, for each tree of the damaged file, where rows may be missing."""

    def __init__(self, path: Path, vfs: str | None) -> None:
        prepare_file(path)
        self.connection = apsw.Connection(str(path), vfs=vfs)
        # SQLite would sort in the temporary directory, which may be in memory. This applies to the whole process.
        self.connection.pragma("temp_store_directory", str(path.parent))
        self.execute: Callable[..., Any] = self.connection.execute
        self.gaps: defaultdict[str, list[Gap]] = defaultdict(list)
        # An outdated root can make the table `stream` look whole while it cuts off pages that are still in use.
        self.unlinked_pages: set[int] = set()
        """The pages of streams that are not known to be free, but that the seemingly whole table does not lead to."""
        # If the replay of the journal removes a placeholder whose position was only guessed, that position goes to the
        # stream `$lost`, because it may have held another lost event. The version is then *vacated*: it has no row.
        self.vacated: dict[str, int] = {}
        """Maps each stream with vacated versions to its first version that the replay does not remove."""
        try:
            self.execute(_SCRATCH).fetchall()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the database, whose content is of no further use."""
        self.connection.pragma("temp_store_directory", "")
        self.connection.close()

    def one(self, sql: str, *arguments: Any) -> Any:
        """Return the first value of a query, or None if it has no rows."""
        rows = self.execute(sql + " LIMIT 1", arguments).fetchall()
        return rows[0][0] if rows else None

    def candidates(self, where: str, *arguments: Any) -> Iterator[Candidate]:
        """Yield the copies of event rows that an SQL clause selects."""
        return map(Candidate.of, self.execute(f"SELECT * FROM candidate WHERE {where}", arguments))

    def others(self, tree: str) -> Iterator[tuple[int, list[Any]]]:
        """Yield the source and the values of each row of a copied table, the best sources first."""
        for source, fields in self.execute(
            "SELECT source, fields FROM other WHERE tree = ? ORDER BY source", (tree,)
        ):
            yield source, msgspec.msgpack.decode(fields)

    def is_whole(self, tree: str) -> bool:
        """Whether no damage was noticed in a table or index."""
        return not self.gaps[tree]

    def is_readable(self, tree: str) -> bool:
        """Whether all of a table or index could be read, although it may disagree with another one."""
        return all(gap.reason == _LACKS_ROWS for gap in self.gaps[tree])

    def outdated_indexes(self, last_position: int) -> set[str]:
        """Return the readable indexes of events that end before the store's `last_position`, and so seem outdated."""
        # The newest events may simply have been deleted. If the table is whole, `read` has already compared each index
        # with it, which is the better test.
        if self.is_whole("event"):
            return set()
        sql = "SELECT 1 FROM {} WHERE position >= ?"
        return {
            tree
            for tree in EVENT_TREES[1:]
            if self.is_readable(tree) and not self.one(sql.format(tree.removeprefix("event_")), last_position)
        }

    def read(self, file: SqliteFile, tick: Callable[[], None]) -> None:
        """Collect the rows of a damaged file."""
        for tree in _READ:
            for item in file.walk(tree):
                if isinstance(item, Gap):
                    self.gaps[tree].append(item)
                else:
                    self._add_found(tree, item)
                tick()
        for tree in EVENT_TREES[1:]:
            lacking = (
                f"SELECT 1 FROM candidate c WHERE NOT EXISTS (SELECT 1 FROM {tree.removeprefix('event_')} x "
            )
            if self.is_whole(tree) and self.one(lacking + "WHERE x.position = c.position)"):
                self.gaps[tree].append(Gap(tree, 0, None, None, _LACKS_ROWS))
        for item in file.strays():
            for tree in item.trees:
                # Where a tree is whole, a page that it does not lead to is an old one. Old rows of three tables are of
                # use all the same: hashes can verify an event, and a stream's versions only advance, so that any copy
                # of its head or deletion proves how far it had come.
                if tree in _READ and (tree in ("event", "stream", "deletion") or not self.is_whole(tree)):
                    self._add_found(tree, item)
            tick()

    def read_removals(self, file: SqliteFile) -> None:
        """Collect the deletes and cuts that the file's other states show, as far as their rows match their digests."""
        # The file and its WAL may have several versions of a page. The *other states* are those that `read` does not
        # see: older ones, and newer ones behind damage in the WAL. Events that they show as removed must not come back.
        for number, name, version, visible_from, tombstoned, chain, digest in file.other_versions("stream"):
            fields = (name, version, visible_from, bool(tombstoned), chain)
            if (visible_from or tombstoned) and (head := mended(fields, digest)):
                # `recreated_from` is the version at which the stream's latest life begins. If the first readable
                # version (?4) is beyond the last one (?3), the stream was deleted, and its next life begins there.
                self.execute(
                    "INSERT INTO removal VALUES (?1, ?2, ?4, ?5, iif(?4 > ?3, ?4, 0)) ON CONFLICT DO UPDATE SET "
                    "visible_from = max(visible_from, ?4), tombstoned = max(tombstoned, ?5), "
                    "recreated_from = max(recreated_from, excluded.recreated_from)",
                    (number, *head[:4]),
                )
        for values in file.other_versions("deletion"):
            if row := mended(values[:-1], values[-1]):
                # After a cut, `life_from` is where the current life began. After a delete it is None, and the next life
                # begins after `version`, the last one that was removed.
                number, version, *_, life_from, _ = row
                self.execute(
                    "UPDATE removal SET recreated_from = max(recreated_from, ?) WHERE stream = ?",
                    (version + 1 if life_from is None else life_from, number),
                )

    def _add_found(self, tree: str, item: Found) -> None:
        source = FoundIn[item.origin.name]
        if item.origin is Origin.ORPHAN and self.is_whole(tree):
            source = FoundIn.FREE
            if tree == "stream":
                self.unlinked_pages.add(item.page)
        # A page that no tree leads to is recognised only by the shape of its rows, which may fit several trees. Such a
        # row is taken only for those in which a digest or the events' hashes can check it.
        if len(item.trees) > 1 and tree not in (
            "stream",
            "deletion",
            "event",
            *COPIED,
            *_NAME_INDEXES,
            "type",
            "roll_up",
        ):
            return
        # These rows may have been deleted since, and must not come back from a free page.
        if source is FoundIn.FREE and (tree in COPIED or tree in _PLAIN or tree in ROLL_UP_TREES):
            return
        if not self.add(tree, source, item.values, item.page) and source is FoundIn.TREE:
            self.gaps[tree].append(Gap(tree, item.page, None, None, "a row is altered", item.values))

    def add(self, tree: str, source: FoundIn, values: Sequence[Any], page: int = 0) -> bool:
        """Add a row of a table or index. Returns False, and leaves it out, if it is visibly altered."""
        if tree == "event":
            # A file at feature level 1 lacks the last column, `occurred_us`.
            padded = (source, *values, *[None] * (_EVENT_COLUMNS - len(values)))
            self.execute("INSERT INTO candidate VALUES (NULL,?,?,?,?,?,?,?,?,?,?,?,?,?,?,?,?)", padded)
        elif tree in _PLAIN:
            if not _is_possible(tree, values):
                return False
            self.execute(_PLAIN[tree], values)
        elif tree in _NAME_INDEXES:
            self.claim(_NAME_INDEXES[tree], values[1], values[0], "index")
        elif tree in ("type", "tag"):
            self.claim(tree, values[0], values[1], "backup" if source is FoundIn.BACKUP else "row")
        elif tree == "stream":
            return self._add_head(source, values, page)
        elif tree in ROLL_UP_TREES:
            return self._add_of_roll_ups(tree, source, values)
        else:
            return self._add_other(tree, source, values)
        return True

    def claim(self, kind: str, number: int, name: str, witness: str) -> None:
        """Record that `witness` gives this name to the id of a stream, type or tag. The id 0 stands for any."""
        self.execute("INSERT OR IGNORE INTO claim VALUES (?,?,?,?)", (kind, number, name, witness))

    def _add_head(self, source: FoundIn, values: Sequence[Any], page: int) -> bool:
        number, name, version, visible_from, tombstoned, chain, digest = values
        fields = mended((name, version, visible_from, bool(tombstoned), chain), digest)
        if fields is None:
            self.claim("stream", number, name, "altered row")
            return False
        self.claim("stream", number, fields[0], "backup" if source is FoundIn.BACKUP else "row")
        self.execute("INSERT INTO head VALUES (?,?,?,?,?,?,?)", (fields[0], source, page, *fields[1:]))
        return True

    def add_roll_up(self, source: FoundIn, fields: Sequence[Any]) -> None:
        """Add a row of the table `roll_up` that is known to be intact, without its id and digest."""
        self.execute("INSERT INTO roll_up VALUES (?,?,?,?,?,?,?)", (source, *fields))

    def _add_of_roll_ups(self, tree: str, source: FoundIn, values: Sequence[Any]) -> bool:
        if tree == "roll_up_by_time":
            self.execute("INSERT OR IGNORE INTO roll_up_key VALUES (?,?,?,?)", values[:4])
        elif tree == "rolled_up":
            self.execute("INSERT INTO rolled_up VALUES (?,?,?,?,?)", (source, *values))
        elif fields := mended(values[1:-1], values[-1]):
            self.add_roll_up(source, fields)
        else:
            return False
        return True

    def _add_other(self, tree: str, source: FoundIn, values: Sequence[Any]) -> bool:
        if tree != "deleted_id":  # which has no digest
            fields = mended(values[:-1], values[-1])
            if fields is None:
                return False
            if tree == "deletion":
                self.execute("INSERT INTO deletion VALUES (?,?,?,?,?,?,?,?,?)", (source, *fields))
                return True
            values = (*fields, row_digest(fields))
        self.execute("INSERT INTO other VALUES (?,?,?)", (tree, source, msgspec.msgpack.encode(values)))
        return True


def _is_possible(tree: str, values: Sequence[Any]) -> bool:
    """Whether an entry can belong to its index. A misplaced page may fit the shape of several indexes."""
    if tree == "event_by_id":
        # The column takes any type, but an id is never a number.
        return isinstance(values[0], str | bytes)
    if tree == "event_by_stream":
        return bool(values[1] < values[2])  # a version is always below its position
    return tree != "event_by_type" or bool(values[1] == values[2])  # the position is also the row's id
