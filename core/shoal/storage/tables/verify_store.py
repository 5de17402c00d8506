"""Verifies one store's file by recomputing its hash chains, digests, indexes, counts and positions.

Every table and index is read in its own order, so that each page is read about once. The file is read in slices, each
in its own transaction, so that a long verification does not pin the WAL. A problem is reported only if one transaction
shows it, or if no removal could explain it. Events that are appended meanwhile are left to the next verification.

`StoreVerifier.steps` lists the *parts* of a verification in their order: SQLite's own check, the meta table, the tables
with digests, the events, the indexes, the counts, and the last position. Most parts are a `Scan`, which names a table
or index and has a function that checks one row. A `Bookmark` holds the current part and the key that it has reached.

Looking up each event in each index would read pages many times. The scans of the events and of their indexes therefore
build checksums, and single entries are searched for only where these differ.

Each problem has an `Effect`. What is *unreadable* only fails the reads that meet it. What is *altered* must be refused
to readers. What is *misleading* could give wrong results without an error, so the store must not be used.
"""

# An event's column `chain` is a hash (`link`) of its content and of the previous event's hash in the same stream.
# Version 0 follows `GENESIS`. If earlier events were removed, the table `deletion` has the version and the hash of the
# last of them. A variable `head` is the store's last position. A scan's `check` may return a number, which says how
# many further rows of the slice a large row counts as. In a scan's SQL, `e` is the scanned table.
# A *copy* is what `shoal.storage.transfer` makes of a store, such as a backup. It may build on earlier copies.

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import chain as chain_of
from itertools import islice
from typing import Any, Final, Literal

import apsw
import msgspec

from shoal.model.encoding.names import ERASURE_PREFIX
from shoal.model.machine import clock_periods
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.storage.tables import deletions_db, related_index, time_index
from shoal.storage.tables.database import meta_digest, read_meta, read_transaction
from shoal.storage.tables.deletions_db import deletion_table, has_deletions
from shoal.storage.tables.event_chains import FOLLOWED_STREAMS, Chains
from shoal.storage.tables.hash_chain import GENESIS, link, row_digest, stream_digest
from shoal.storage.tables.related_index import has_related, unindexed_through
from shoal.storage.tables.schema import STORE_MIGRATIONS, SUBSCRIPTIONS_SINCE, schema_of
from shoal.storage.tables.slices import UNREADABLE, Key, Scan, Tree, read_slice
from shoal.storage.tables.subscriptions_db import PARKED_COLUMNS, SUBSCRIPTION_COLUMNS, state_of
from shoal.storage.tables.time_index import BLOCK, BLOCK_OF_EVENT, COVERS_EVENT, has_times
from shoal.storage.tables.verify_indexes import (
    EVENT_INDEXES,
    EVENTS,
    INDEXED,
    OTHER_INDEXES,
    PARKED,
    Checksums,
    IndexScans,
)
from shoal.storage.tables.verify_roll_ups import RollUpScans
from shoal.types import MAX_VERSION

MAX_PROBLEMS = 1_000
SLICE_ROWS = 10_000
ROW_BYTES: Final = 2_048
"""A large row counts as one more row of a slice for each ROW_BYTES."""
COUNTED_ROWS: Final = 32
"""Counting this many index entries counts as one row of a slice."""
_DAMAGED_VALUE = (UnicodeDecodeError, msgspec.MsgspecError, TypeError, ValueError)
"""The errors that decoding a damaged text, number or list can raise."""
_WITHOUT_DIGESTS: Final = (
    ("reclaim", ("stream",), 1),
    ("stream_size", ("stream", "block"), deletions_db.SINCE),
    ("clock_block", ("block",), time_index.SINCE),
    ("related_backlog", ("position",), related_index.SINCE),
)
"""The tables of which only the structure can be checked, with their keys and the migrations that created them."""

_Part = Callable[[], Iterator[None]]


class Problem(msgspec.Struct, frozen=True):
    """The location and description of damage that verification found."""

    where: str
    what: str


class Effect(msgspec.Struct, frozen=True):
    """What a problem does to a running node. The fields are those of `shoal.storage.engine.damage.Damage`."""

    kind: Literal["unreadable", "altered", "misleading"]
    positions: tuple[int, int] | None = None
    snapshot: tuple[str, int] | None = None


FAILS: Final = Effect("unreadable")
MISLEADS: Final = Effect("misleading")


class Verification(msgspec.Struct):
    """The result of a verification: counts of what was checked, and up to MAX_PROBLEMS problems.

    `pending` is the number of journal entries that will be applied to the databases at the next start.
    """

    segments: int = 0
    records: int = 0
    pending: int = 0
    stores: int = 0
    streams: int = 0
    events: int = 0
    snapshots: int = 0
    problems: list[Problem] = msgspec.field(default_factory=list)
    notes: list[str] = msgspec.field(default_factory=list)
    subscriptions: int = 0

    @property
    def ok(self) -> bool:
        """Whether no problem was found."""
        return not self.problems

    def merge(self, part: Verification) -> None:
        """Add the counts and problems of `part` to this result."""
        self.stores += part.stores
        self.streams += part.streams
        self.events += part.events
        self.snapshots += part.snapshots
        self.subscriptions += part.subscriptions
        for problem in part.problems:
            self.add(problem.where, problem.what)

    def add(self, where: str, what: str, effect: Effect = MISLEADS) -> None:  # noqa: ARG002 - for `Findings`
        """Record a problem, unless it is known or MAX_PROBLEMS have been recorded."""
        problem = Problem(where, what)
        if len(self.problems) < MAX_PROBLEMS and problem not in self.problems:
            self.problems.append(problem)


class Findings(Verification):
    """A verification that also lists what each problem does to a running node. The caller empties `effects`."""

    effects: list[tuple[str, Effect]] = msgspec.field(default_factory=list)

    def add(self, where: str, what: str, effect: Effect = MISLEADS) -> None:
        """Record a problem and its effect."""
        super().add(where, what)
        if len(self.effects) <= MAX_PROBLEMS:
            self.effects.append((what, effect))
        elif effect.kind != "unreadable":
            # Readers cannot be kept from an altered event that is not listed, so the whole store becomes unusable.
            self.effects[-1] = f"there are more than {MAX_PROBLEMS:,} problems", MISLEADS


class Bookmark(msgspec.Struct):
    """How far the verification of a file has come. Another process can continue from a copy made between two steps."""

    part: str = ""
    after: Key = ()
    sums: Checksums = msgspec.field(default_factory=Checksums)
    damaged: bool = False
    altered: set[int] = msgspec.field(default_factory=set)
    """The positions of up to MAX_PROBLEMS altered events. That an index disagrees with them is no further damage."""


class StoreVerifier:
    """Checks one store's database for damage. `pause` is called between slices, and may raise to cancel."""

    def __init__(
        self,
        connection: apsw.Connection,
        where: str,
        found: Verification,
        pause: Callable[[], None] = lambda: None,
        *,
        bookmark: Bookmark | None = None,
        slice_rows: int | None = None,
    ) -> None:
        self._connection = connection
        self._where = where
        self._found = found
        self._pause = pause
        self._at = bookmark or Bookmark()
        self._is_in_one_go = bookmark is None
        self._slice_rows = slice_rows or SLICE_ROWS
        self._indexes = IndexScans(connection, self._at.sums, self._look_up, self._report, self._at.altered)
        self._last_of_stream: dict[int, tuple[int, bytes]] = {}
        """The version and the stored hash of the last checked event of each stream, by the stream's row id."""
        # A caller that asks for small slices also wants little memory to be used.
        self._followed_streams = min(FOLLOWED_STREAMS, 8 * self._slice_rows)
        self._recomputed: dict[bytes, bytes] = {}
        """Maps the stored hash of an event that failed its check to the hash that its content gives."""
        self._last_position = 0
        self._uncovered_block = -1
        """The last block of the time index that was reported, so that it is not reported for each of its events."""
        self._has_removals = False

    def verify(self, *, structure: bool) -> None:
        """Run all checks. If `structure` is set, also run SQLite's integrity check, which is one long read."""
        self._finish(self.steps(structure=structure))

    def verify_received(self) -> None:
        """Check a file that nothing else uses, and whose indexes and counts were just built from its events.

        Those have nothing that a sender has chosen, so they are compared only to describe damage to the events.
        """
        if not self._are_events_sound():
            self.verify(structure=False)
            return
        self._finish(
            self._run({"meta": self._meta, **self._parts_with_digests(), "last position": self._last_event})
        )

    def verify_all_but_events(self) -> None:
        """Check all tables that have digests. The event table needs only the last event of each stream."""
        self._finish(self._run(self._parts_with_digests()))

    def verify_copied_tables(self, first_roll_up: int) -> None:
        """Check the rows with digests that a copy has besides events. It has the roll-ups from `first_roll_up` on."""
        # An earlier copy may have the last event of a stream intact, so damage there must not prevent this one.
        parts = self._parts_with_digests() | {
            "streams": partial(self._scan, partial(self._streams, last_events=False))
        }
        if first_roll_up:
            # These two parts check totals over all of a stream's roll-ups, and this copy has only the newer ones.
            del parts["sums of roll-ups"], parts["lives of roll-ups"]
            # A bookmark applies only to the part at which `_run` begins, so the roll-ups move to the front.
            self._at.part = "roll-ups"
            self._at.after = (first_roll_up - 1,)
            parts = {"roll-ups": parts["roll-ups"]} | parts
        self._finish(self._run(parts | {"meta": self._meta}))

    def intact(self, positions: Iterable[int]) -> set[int]:
        """Return those of `positions` whose events match their hashes."""
        scan = self._events()
        intact = set()
        sql = f"SELECT {scan.columns} FROM json_each(?) j CROSS JOIN event e ON e.position = j.value {scan.joins}"  # noqa: S608 - constants
        for row in self._connection.execute(sql, (json.dumps(sorted(positions)),)):
            try:
                if self._follows_chain(row):
                    intact.add(row[0])
            except _DAMAGED_VALUE:
                continue
        return intact

    def steps(self, *, structure: bool) -> Iterator[None]:
        """Do what `verify` does, from the bookmark on. Yields after each slice, when no transaction is open."""
        parts: dict[str, _Part] = {
            "structure": partial(self._structure, wanted=structure),
            "meta": self._meta,
        }
        parts |= self._parts_with_digests()
        scans: dict[str, Callable[[], Scan | None]] = {"events": self._events}
        for index in EVENT_INDEXES:
            scans[index.title] = partial(lambda each: self._indexes.summing(each, self._head()), index)
            scans[f"surplus in {index.title}"] = partial(self._indexes.surplus, index)
        for other in OTHER_INDEXES:
            scans[other.name] = partial(self._indexes.other, other, from_rows=False)
            scans[f"rows of {other.name}"] = partial(self._indexes.other, other, from_rows=True)
        for table, key, since in _WITHOUT_DIGESTS:
            scans[table] = partial(self._readable, table, key, since)
        parts |= {name: partial(self._scan, make) for name, make in scans.items()}
        parts["missing entries"] = self._missing_entries
        parts["types"] = partial(self._counts, "type", Tree("event", "event_by_type"))
        parts["tags"] = partial(self._counts, "tag", Tree("tagged"))
        parts["last position"] = self._last_event
        return self._run(parts)

    def _parts_with_digests(self) -> dict[str, _Part]:
        # No decision depends on roll-ups, and a read checks their digests, so the node can keep working.
        roll_ups = RollUpScans(self._connection, self._look_up, partial(self._report, effect=FAILS))
        scans = {
            "streams": self._streams,
            "deletions": self._deletions,
            "removed": self._removed,
            "snapshots": self._snapshots,
            "subscriptions": self._subscriptions,
            "parked": self._parked,
            "roll-ups": roll_ups.rows,
            "sums of roll-ups": roll_ups.sums,
            "lives of roll-ups": roll_ups.lives,
        }
        return {name: partial(self._scan, make) for name, make in scans.items()}

    def _finish(self, steps: Iterator[None]) -> None:
        self._found.stores += 1
        self._pause()
        for _ in steps:
            self._pause()

    def _run(self, parts: dict[str, _Part]) -> Iterator[None]:
        names = list(parts)
        at = self._at
        for name in names[names.index(at.part) if at.part in parts else 0 :]:
            if at.part != name:
                at.part = name
                at.after = ()
            try:
                yield from parts[name]()
            except _DAMAGED_VALUE as error:
                self._report("", f"a stored value has the wrong type: {error}")
            except UNREADABLE as error:
                self._report("", f"SQLite cannot read the file: {error}", FAILS)
            except apsw.SQLError as error:
                # This error reveals damage that SQLite's integrity check misses, such as a corrupted column name.
                self._report("", f"the definition of a table is damaged: {error}")

    def _scan(self, make: Callable[[], Scan | None]) -> Iterator[None]:
        while (after := self._slice(make)) is not None:
            self._at.after = after
            yield

    def _slice(self, make: Callable[[], Scan | None]) -> Key | None:
        """Check the next slice. Its scan is made again, because a new feature level may have changed the schema."""
        with read_transaction(self._connection):
            scan = make()
            if scan is None:
                return None
            place = str(scan.tree)
            check = scan.check

            def check_tolerantly(row: Sequence[Any]) -> int | None:
                try:
                    return check(row)
                except _DAMAGED_VALUE as error:
                    self._report(place, f"a stored value has the wrong type: {error}")
                    return None

            tolerant = scan._replace(check=check_tolerantly)
            report = partial(self._bad_tree, scan.tree)
            return read_slice(self._connection, tolerant, self._at.after, self._slice_rows, report)

    def _bad_tree(self, tree: Tree, what: str, unreadable: tuple[Key, Key | None] | None) -> None:
        effect = MISLEADS if unreadable is None else FAILS
        if unreadable is not None and tree == EVENTS:
            # The two keys are the positions after which the unreadable rows begin, and at which they end. Without one,
            # the damage reaches that end of the table.
            (before,) = unreadable[0] or (0,)
            (last,) = unreadable[1] or (self._head(),)
            effect = Effect("unreadable", (before + 1, max(before + 1, last)))
        self._report(str(tree), what, effect)

    def _report(self, place: str, what: str, effect: Effect = MISLEADS) -> None:
        self._at.damaged = True
        self._found.add(f"{self._where}, {place}" if place else self._where, what, effect)

    def _look_up(self, sql: str, values: Sequence[Any] = ()) -> list[Any] | None:
        """Return the rows of a query, or None if they cannot be read.

        The scan of the damaged tree says which rows are affected, so the failure is reported only if it is the first.
        """
        try:
            return self._connection.execute(sql, values).fetchall()
        except UNREADABLE as error:
            if not self._at.damaged:
                self._report("", f"SQLite cannot read the file: {error}", FAILS)
            return None

    def _head(self) -> int:
        """Return the store's last position, or MAX_VERSION if damage hides it."""
        match self._look_up("SELECT value FROM meta WHERE key = 'position'"):
            case []:
                return 0
            case [(int(position),)]:
                return position
        return MAX_VERSION

    # -- parts -----------------------------------------------------------------------------------

    def _structure(self, *, wanted: bool) -> Iterator[None]:
        if wanted:
            check_structure(self._connection, self._where, self._found, len(STORE_MIGRATIONS))
            # SQLite has just compared its indexes with the events, so their checksums can be skipped. That does not
            # hold for a check in small steps, which lasts long enough for an index to be damaged meanwhile.
            self._at.sums.checked_by_sqlite = self._found.ok and self._is_in_one_go
            yield

    def _meta(self) -> Iterator[None]:
        with read_transaction(self._connection):
            self._at.sums.head = self._head()
            check_meta(self._connection, self._where, self._found)
        yield

    def _readable(self, table: str, key: Sequence[str], since: int) -> Scan | None:
        return Scan(Tree(table), key, "e.*", lambda _: None) if schema_of(self._connection) >= since else None

    def _streams(self, *, last_events: bool = True) -> Scan:
        sql = (
            "SELECT chain, position FROM event WHERE stream = ?1 AND version = ?2 UNION ALL "  # noqa: S608 - a constant
            f"SELECT chain, NULL FROM {deletion_table(self._connection)} WHERE stream = ?1 AND version = ?2 LIMIT 1"
        )

        def check(row: Sequence[Any]) -> None:
            number, name, version, visible_from, tombstoned, chain, digest = row
            self._found.streams += 1
            if stream_digest(name, version, visible_from, tombstoned, chain) != digest:
                self._report(f"stream {name!r}", "the stream's head is not what was stored")
            if (
                last_events
                and not tombstoned
                and version >= 0
                and (found := self._look_up(sql, (number, version))) is not None
            ):
                last, position = found[0] if found else (None, None)
                if last != chain:
                    effect = MISLEADS if position is None else Effect("altered", (position, position))
                    what = f"its last event, version {version}, is missing or changed"
                    self._report(f"stream {name!r}", what, effect)

        return Scan(
            Tree("stream"), ("id",), "id, name, version, visible_from, tombstoned, chain, digest", check
        )

    def _deletions(self) -> Scan | None:
        def check(row: Sequence[Any]) -> None:
            *fields, digest, name = row
            if row_digest(fields) != digest:
                self._report(f"stream {name!r}", "its deletion is not what was stored")

        columns = "e.*, (SELECT name FROM stream WHERE id = e.stream)"
        return (
            Scan(Tree("deletion"), ("stream",), columns, check) if has_deletions(self._connection) else None
        )

    def _removed(self) -> Scan | None:
        def check(row: Sequence[Any]) -> None:
            kind, name, position, digest = row
            if row_digest((kind, name, position)) != digest:
                self._report(f"{kind} {name!r}", "the last removed position is not what was stored")

        scan = Scan(Tree("removed"), ("kind", "name"), "kind, name, position, digest", check)
        return scan if has_deletions(self._connection) else None

    def _snapshots(self) -> Scan:
        def check(row: Sequence[Any]) -> int:
            stream_id, version, _, data, *_, digest = row
            # These documents come with an unset clock and with erasures, and would only puzzle the reader.
            self._found.snapshots += not str(stream_id).startswith(
                (clock_periods.DOCUMENT_ID, ERASURE_PREFIX)
            )
            if row_digest(row[:-1]) != digest:
                # The key of a snapshot may itself be altered, and then a read returns it under that key.
                effect = Effect("altered", snapshot=(str(stream_id), int(version)))
                self._report(f"snapshot of {stream_id!r} at {version}", "it is not what was stored", effect)
            return len(data) // ROW_BYTES

        return Scan(Tree("snapshot"), ("stream", "version"), "e.*", check)

    def _subscriptions(self) -> Scan | None:
        head = self._head()

        def check(row: Sequence[Any]) -> None:
            name, *fields, digest = row
            self._found.subscriptions += 1
            if row_digest(fields) != digest:
                self._report(f"subscription {name!r}", "it is not what was stored")
            else:
                self._check_settled(f"subscription {name!r}", state_of(fields), head)

        scan = Scan(Tree("subscription"), ("name",), f"name, {SUBSCRIPTION_COLUMNS}, digest", check)
        return scan if schema_of(self._connection) >= SUBSCRIPTIONS_SINCE else None

    def _check_settled(self, place: str, state: SubscriptionState, head: int) -> None:
        if state.checkpoint > head:
            self._report(place, f"its checkpoint is {state.checkpoint}, the head says {head}")
        before = state.checkpoint
        for position in state.settled:
            if not before < position <= head:
                self._report(place, f"position {position} cannot be settled after {before}")
            before = position

    def _parked(self) -> Scan | None:
        head = self._head()

        def check(row: Sequence[Any]) -> None:
            name, position, *fields, digest, owned = row
            place = f"subscription {name!r}, parked position {position}"
            if row_digest((name, position, *fields)) != digest:
                self._report(place, "it is not what was stored")
            if not owned:
                self._report(place, "there is no such subscription")
            if not 0 < position <= head:
                self._report(place, f"there is no such event: the head says {head}")

        columns = f"{PARKED_COLUMNS}, digest, EXISTS (SELECT 1 FROM subscription WHERE name = e.subscription)"  # noqa: S608 - constants
        scan = Scan(PARKED, ("subscription", "position"), columns, check)
        return scan if schema_of(self._connection) >= SUBSCRIPTIONS_SINCE else None

    def _events(self) -> Scan:
        times = has_times(self._connection)
        # `first_head` is the last position when the verification began, and `head` is the last one in this slice.
        first_head = self._at.sums.head
        head = self._head()
        columns = (
            f"{INDEXED}, s.name, t.name, e.epoch_us, e.data, e.content_type, e.own_id, e.reading_us, e.chain, "
            f"s.tombstoned, d.version, d.chain, {f'e.occurred_us, {COVERS_EVENT}' if times else 'NULL, 1'}"
        )
        joins = (
            "LEFT JOIN stream s ON s.id = e.stream LEFT JOIN type t ON t.id = e.type "
            f"LEFT JOIN {deletion_table(self._connection)} d ON d.stream = e.stream {BLOCK_OF_EVENT if times else ''}"
        )
        self._last_position = self._at.after[0] if self._at.after else 0
        backlog = self._look_up("SELECT * FROM related_backlog") if has_related(self._connection) else []
        # The backlog says up to which position related ids are not indexed yet. If it is unreadable, expect none.
        check = partial(self._event, MAX_VERSION if backlog is None else unindexed_through(self._connection))
        # Stop at the events that were appended meanwhile. A row beyond `head` can only be damage, so it is checked.
        return Scan(
            EVENTS, ("position",), columns, check, joins, ends=lambda key: first_head < key[0] <= head
        )

    def _are_events_sound(self) -> bool:
        """Return True only if the scan of the events would report nothing. This reads each row once, without joins."""
        execute = self._connection.execute
        chains = Chains(self._connection)
        count = 0
        last = 0
        with (
            suppress(*UNREADABLE),
            read_transaction(self._connection),
            closing(execute("SELECT * FROM event")) as cursor,
        ):
            for first in cursor:
                for row, problem in chains.follow(chain_of([first], islice(cursor, self._slice_rows))):
                    # These columns are the data and the metadata.
                    if problem or type(row[8]) is not bytes or type(row[10] or b"") is not bytes:
                        return False
                    count += 1
                    last = row[0]
            if (count == last or self._may_have_gaps()) and _has_times_of(self._connection, 0, last):
                self._found.events += count
                return True
        return False

    def _event(self, unindexed: int, row: Sequence[Any]) -> int:
        # `_events` selects the columns, and `_follows_chain` names them. `covered` says that the time index agrees with
        # the event's time.
        position, _, version, _, _, _, metadata, _, name, _, _, data, *_, covered = row
        follows = position - 1 == self._last_position
        self._last_position = position
        if not follows and not self._may_have_gaps():
            self._report(f"position {position}", "the previous position is missing")
        try:
            intact = self._follows_chain(row)
            size = len(data) + len(metadata or b"")
            # XOR the entries that this event should have into the checksums, from the eight columns of `INDEXED`. The
            # scans of the indexes do the same with the real entries, which leaves 0 where both agree.
            self._at.sums.toggle_event(row[:8], unindexed)
        except _DAMAGED_VALUE:
            intact = False
            size = 0
        if not intact:
            if len(self._at.altered) < MAX_PROBLEMS:
                self._at.altered.add(position)
            effect = Effect("altered", (position, position))
            self._report(f"stream {name!r}, version {version}", "the event is not what was stored", effect)
        elif not covered and position // BLOCK != self._uncovered_block:
            self._uncovered_block = position // BLOCK
            place = f"positions from {self._uncovered_block * BLOCK} on"
            self._report(place, "the time index does not agree with the events")
        return size // ROW_BYTES

    def _follows_chain(self, row: Sequence[Any]) -> bool:
        """Return False if the event's hash shows that it was altered."""
        position, stream, version, event_id, _, tags, metadata, metadata_type = row[:8]
        name, event_type, epoch_us, data, content_type, own_id, reading_us, chain = row[8:16]
        tombstoned, deleted_version, deleted_hash, occurred_us, _ = row[16:]
        if tombstoned or (deleted_version is not None and version <= deleted_version):
            return True  # the event is deleted, but its row has not been removed yet
        self._found.events += 1
        previous = self._before(
            stream, version, (-1, GENESIS) if deleted_version is None else (deleted_version, deleted_hash)
        )
        self._last_of_stream[stream] = version, chain
        # The preceding hash cannot be read, so nothing shows that this event was altered.
        if previous is None:
            return True
        if previous[0] != version - 1:
            # Unless the index has the event under this version, it is the version that was altered.
            sql = "SELECT position FROM event WHERE stream = ? AND version = ?"
            if self._look_up(sql, (stream, version)) == [(position,)]:
                what = f"version {previous[0] + 1} is missing before it"
                self._report(f"stream {name!r}, version {version}", what)
        fields = (
            name,
            version,
            position,
            event_id,
            event_type,
            epoch_us,
            data,
            content_type,
            metadata,
            metadata_type,
            tags,
        )
        hashed = fields, bool(own_id), epoch_us if reading_us is None else reading_us, occurred_us
        if (recomputed := link(previous[1], *hashed)) == chain:
            return True
        # If only the hash of the preceding event was altered, this event still follows what that hash should have been.
        if (repaired := self._recomputed.pop(previous[1], None)) is not None and link(
            repaired, *hashed
        ) == chain:
            return True
        if len(self._recomputed) < MAX_PROBLEMS:
            self._recomputed[chain] = recomputed
        return False

    def _before(self, stream: int, version: int, base: tuple[int, bytes]) -> tuple[int, bytes] | None:
        """Return the version and hash that precede an event, or None if they cannot be read.

        `base` precedes the first event that the stream still has.
        """
        last = self._last_of_stream.get(stream)
        if last is None and len(self._last_of_stream) >= self._followed_streams:
            self._last_of_stream.clear()
        if base[0] == version - 1:
            return base
        if last is not None and last[0] == version - 1:
            return last
        found = self._look_up(
            "SELECT version, chain FROM event WHERE stream = ? AND version > ? AND version < ? "
            "ORDER BY version DESC LIMIT 1",
            (stream, base[0], version),
        )
        return None if found is None else next(iter(found), base)

    def _may_have_gaps(self) -> bool:
        """Whether events were removed, which leaves gaps in the positions. Once that is true, it stays true."""
        if not self._has_removals:
            sql = f"SELECT 1 FROM {deletion_table(self._connection)} UNION ALL SELECT 1 FROM stream WHERE tombstoned"  # noqa: S608 - a constant
            self._has_removals = self._look_up(f"{sql} LIMIT 1") != []
        return self._has_removals

    def _last_event(self) -> Iterator[None]:
        with read_transaction(self._connection):
            head = self._head()
            for (last,) in self._look_up("SELECT coalesce(max(position), 0) FROM event") or ():
                if last > head or (last < head < MAX_VERSION and not self._may_have_gaps()):
                    self._report("", f"the last event is at position {last}, but the stored head is {head}")
        yield

    def _missing_entries(self) -> Iterator[None]:
        # Look up the events of each range of positions whose checksums differ. `max` keeps a bookmark's progress.
        for before, last in self._at.sums.differing():
            self._at.after = max(self._at.after, (before,))
            yield from self._scan(partial(self._indexes.missing, last))

    def _counts(self, table: str, entries: Tree) -> Iterator[None]:
        """Compare the stored number of events of each type or tag with its index."""
        most = self._slice_rows * COUNTED_ROWS
        sql = (
            "SELECT count(*), count(*) FILTER (WHERE position <= ?3), max(position) FROM (SELECT position "  # noqa: S608 - constants
            f"FROM {entries.named('e')} WHERE {table} = ?1 AND position > ?2 ORDER BY position LIMIT {most})"
        )
        large: list[Sequence[Any]] = []

        def check(row: Sequence[Any]) -> int:
            # `kept` is the count that the table stores, and `real` is the number of entries in the index.
            number, name, kept = row
            for real, _, _ in self._look_up(sql, (number, 0, 0)) or ():
                # The count has reached the query's limit, so it is made later, in several transactions.
                if real == most:
                    large.append((number, name, kept, self._head()))
                elif real != kept:
                    self._wrong_count(table, name, real, kept)
                return int(real) // COUNTED_ROWS
            return 0

        after: Key | None = self._at.after
        while after is not None:
            self._at.after = after
            after = self._slice(lambda: Scan(Tree(table), ("id",), "id, name, events", check))
            yield
            while large:
                yield from self._count_in_slices(table, sql, most, large.pop())

    def _count_in_slices(self, table: str, sql: str, most: int, row: Sequence[Any]) -> Iterator[None]:
        """Check a count that takes several transactions, between which events may be appended and removed.

        Of the events up to the first head, no more can be seen than were counted then. Of all events, no fewer can be
        seen than are counted at the end. Without removals, the two rules demand the exact number.
        """
        number, name, first_kept, first_head = row
        seen = seen_old = after = 0
        while True:
            with read_transaction(self._connection):
                found = self._look_up(sql, (number, after, first_head))
                kept = self._connection.execute(f"SELECT events FROM {table} WHERE id = ?", (number,)).get  # noqa: S608 - a constant
            if found is None:
                return
            count, old, last = found[0]
            seen = seen + count
            seen_old = seen_old + old
            if count < most or last <= after:
                break
            after = last
            yield
        if seen_old > first_kept:
            self._wrong_count(table, name, seen_old, first_kept)
        elif seen < kept:
            self._wrong_count(table, name, seen, kept)

    def _wrong_count(self, table: str, name: str, real: int, kept: int) -> None:
        what = f"{real} events have this {table}, but the stored count is {kept}"
        self._report(f"{table} {name!r}", what, FAILS)  # the counts only inform, and decide nothing


def altered_events(connection: apsw.Connection, positions: Sequence[int]) -> list[int]:
    """Return those of `positions`, which were read in this transaction, whose events do not match their hashes."""
    verifier = partial(StoreVerifier, connection, "", Verification())
    if not positions or not (suspects := {*positions} - verifier().intact(positions)):
        return []
    # An event also fails if only the hash of the one before it is altered, which shows when both are checked together.
    before = connection.execute(
        "SELECT b.position FROM json_each(?) j CROSS JOIN event e ON e.position = j.value "
        "CROSS JOIN event b ON b.stream = e.stream AND b.version = e.version - 1",
        (json.dumps([*suspects]),),
    )
    return sorted(suspects - verifier().intact(suspects.union(*before)))


def are_indexed(connection: apsw.Connection, first: int, last: int) -> bool:
    """Return whether the tables of tags and times, which a copy takes along, have the events at these positions."""
    # The search by name reads only the index of `tag`. NOT INDEXED also checks the name in the table itself.
    lacks_tag = (
        "SELECT 1 FROM json_each(CAST(e.tags AS TEXT)) j WHERE NOT EXISTS (SELECT 1 FROM tag g CROSS JOIN tagged x "
        "ON x.tag = g.id AND x.position = e.position WHERE g.name = j.value "
        "AND (SELECT name FROM tag NOT INDEXED WHERE id = g.id) = j.value)"
    )
    sql = f"SELECT 1 FROM event e WHERE e.position BETWEEN ? AND ? AND e.tags NOT NULL AND EXISTS ({lacks_tag}) LIMIT 1"  # noqa: S608 - constants
    return _has_times_of(connection, first, last) and not connection.execute(sql, (first, last)).fetchall()


def _has_times_of(connection: apsw.Connection, first: int, last: int) -> bool:
    """Return whether the time index covers the times of the events at these positions."""
    sql = (
        f"SELECT 1 FROM event e {BLOCK_OF_EVENT} WHERE e.position BETWEEN ? AND ? "  # noqa: S608 - constants
        f"AND ({COVERS_EVENT}) IS NOT TRUE LIMIT 1"
    )
    return not (has_times(connection) and connection.execute(sql, (first, last)).fetchall())


def check_structure(connection: apsw.Connection, where: str, found: Verification, schema: int) -> None:
    """Run SQLite's integrity check, and check that this release supports the schema."""
    for (line,) in connection.execute("PRAGMA integrity_check(100)"):
        if line != "ok":
            found.add(where, f"SQLite: {line}", FAILS)  # the other checks tell whether it also misleads
    if (version := schema_of(connection)) > schema:
        found.add(where, f"the file has schema {version}, but this release supports up to {schema}")


def check_meta(connection: apsw.Connection, where: str, found: Verification) -> None:
    """Check the digest of the meta table."""
    meta = read_meta(connection)
    if meta.keys() - {"digest"} and meta.get("digest") != meta_digest(meta):
        found.add(where, "the meta table does not match its digest")
