"""Matches the appends in the journal with the rows of a damaged store.

An entry does not say which positions it got, but its event ids do. The match yields copies of events whose rows are
destroyed, and shows how far the file had come if its meta table is lost.

`Matcher` looks up each event of the journal by its id, in the scratch tables `candidate` (the copies of rows) and
`by_id` (the index of ids). An event that is not found was either destroyed or refused, and its neighbours tell which.
If the journal has A, B, C and D, and A and D are at positions 7 and 10, then B and C were at 8 and 9. If D is at 9, one
of the two was refused, and neither is added. The positions that an import has skipped count like events.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

from shoal.model.machine.commands import (
    Append,
    Command,
    DeleteStream,
    ImportEvents,
    Proposal,
    ProposedEvent,
    SaveSnapshot,
)
from shoal.model.machine.stored_ids import encode_tags
from shoal.raft.log import Kind
from shoal.salvage.directory import DamagedDirectory, DamagedStore
from shoal.salvage.evidence import Evidence, FoundIn
from shoal.salvage.names import Names
from shoal.storage.engine.engine import proposal_of

_WAITING: Final = 200_000
"""The longest run of events without a known position that is remembered."""


class Reached(NamedTuple):
    """The last entry that has left a trace in the file, and the position of its last event."""

    entry: int
    position: int


class Logged(NamedTuple):
    """An event in the journal. `earliest_us` is the least timestamp it can have got, which is usually the real one."""

    entry: int
    command: int
    """The number of its command among the store's readable ones. The events of one command share a timestamp."""
    stream_id: str
    event: ProposedEvent
    earliest_us: int
    reading_us: int
    skipped: int = 0
    """How many positions an import has skipped directly before the event."""
    version: int | None = None
    """The event's version, if an import has skipped to it."""


def commands_of(directory: DamagedDirectory, store: DamagedStore) -> Iterator[tuple[int, Proposal, Command]]:
    """Yield the readable commands of a store, each with its entry."""
    for record in directory.journal.entries(store.created_index - 1):
        if record.kind is Kind.NORMAL:
            proposal = proposal_of(record)
            yield from (
                (record.index, proposal, each) for each in proposal.commands if each.store == store.name
            )


def add_logged_names(evidence: Evidence, directory: DamagedDirectory, store: DamagedStore) -> None:
    """Record the journal's names of streams and types, as candidates for the ids whose names are lost."""
    # The journal does not have the ids that the file gave to these names, and 0 stands for any id.
    for logged in logged_events(directory, store):
        evidence.claim("stream", 0, logged.stream_id, "journal")
        evidence.claim("type", 0, logged.event.event_type, "journal")


def logged_events(directory: DamagedDirectory, store: DamagedStore) -> Iterator[Logged]:
    """Yield the events of all readable appends."""
    saved_us = 0
    for number, (index, proposal, command) in enumerate(commands_of(directory, store)):
        if isinstance(command, SaveSnapshot):
            saved_us = proposal.clock_us
        # The store dates an event at least a microsecond after a snapshot that was saved before it.
        earliest_us = max(saved_us + 1, proposal.clock_us)
        for write in command.writes if isinstance(command, Append) else ():
            for event in write.events:
                yield Logged(index, number, write.stream_id, event, earliest_us, proposal.reading_us)


def events_with_skips(
    evidence: Evidence, names: Names, directory: DamagedDirectory, store: DamagedStore
) -> Iterator[Logged]:
    """Yield the same events as `logged_events`, with what their imports have probably skipped."""
    # An entry says where its streams begin if they have no events, but not whether they had any. They had none if the
    # journal has none since their last delete, and the file confirms that the earlier versions are not readable.
    sql = (
        "SELECT 1 FROM head WHERE name = ?1 AND visible_from >= ?3 "
        "UNION ALL SELECT 1 FROM deletion WHERE stream = ?2 AND version + 1 >= ?3"
    )
    events = logged_events(directory, store)
    unused = Counter[str]()
    live: set[str] = set()
    for _, _, command in commands_of(directory, store):
        if isinstance(command, DeleteStream):
            live.discard(command.stream_id)
        firsts: dict[str, int] = {}
        skipped = 0
        for name, wanted in command.beginnings.items() if isinstance(command, ImportEvents) else ():
            first = max(wanted.version, unused[name] + wanted.is_shortened)
            if name not in live and evidence.one(sql, name, names.id_of(name), first):
                skipped += first - unused[name]
                firsts[name] = unused[name] = first
        for write in command.writes if isinstance(command, Append) else ():
            for logged in islice(events, len(write.events)):
                live.add(logged.stream_id)
                unused[logged.stream_id] += 1
                # All skips of a command precede its first event.
                yield logged._replace(skipped=skipped, version=firsts.pop(logged.stream_id, None))
                skipped = 0


def _positions_of(events: Iterable[Logged]) -> int:
    return sum(1 + each.skipped for each in events)


class Matcher:
    """Adds the journal's copies of destroyed rows to the evidence. The hash chains later accept or reject them."""

    def __init__(self, evidence: Evidence, names: Names) -> None:
        self._evidence = evidence
        self._names = names
        self._versions: dict[int, int] = {}
        """The version of the last matched event of each stream, by the stream's number."""
        self._command = -1
        self._epoch_us = 0

    def match(self, directory: DamagedDirectory, store: DamagedStore) -> Reached | None:
        """Go through the journal, and return how far the file has come, or None if no append has left a trace."""
        # The index of ids may be damaged too, so complete it from the rows that were still in use in the file, which
        # are those with a source up to ORPHAN. The 0 says that an entry does not come from the index itself.
        self._evidence.execute(
            "INSERT OR IGNORE INTO by_id SELECT stream, position, event_id, 0 FROM candidate WHERE source <= ?",
            (FoundIn.ORPHAN,),
        )
        reached: Reached | None = None
        # These events have left no trace, and wait for the next one whose position is known.
        waiting: list[Logged] = []
        # This is the last position according to the file's meta table, or 0 if that table is lost.
        stated_position = int((store.meta or {}).get("position", 0))
        for logged in events_with_skips(self._evidence, self._names, directory, store):
            position = self._position_of(logged)
            # The file had this id before it had applied this entry, so the entry is a retry that stored nothing.
            if position is not None and logged.entry > store.applied_index and position <= stated_position:
                continue
            if position is not None and position > (reached.position if reached else 0):
                self._fill(waiting, reached, position - logged.skipped)
                self._add(logged, position)
                reached = Reached(logged.entry, position)
                waiting = []
            elif position is None and len(waiting) < _WAITING:
                waiting.append(logged)
        # No later event follows these, so the end of the file takes the place of their neighbour.
        applied = [each for each in waiting if each.entry <= store.applied_index]
        self._fill(applied, reached, stated_position + 1)
        if reached is None:
            return None
        # An entry is applied as a whole, so its remaining events count too.
        remaining = _positions_of(each for each in waiting if each.entry == reached.entry)
        return Reached(reached.entry, reached.position + remaining)

    def _position_of(self, logged: Logged) -> int | None:
        """Return where the event was stored, None if that is unknown, or 0 if another append stored its id."""
        stream = self._names.id_of(logged.stream_id)
        sql = "SELECT position FROM by_id WHERE event_id = ? AND stream = ?"
        positions = [position for (position,) in self._evidence.execute(sql, (logged.event.event_id, stream))]
        rows = [row for each in positions for row in self._evidence.candidates("position = ?", each)]
        rows = [it for it in rows if it.event_id == logged.event.event_id and it.source != FoundIn.JOURNAL]
        if rows:
            # A client's own id also occurs in its retries. The leader's clock reading tells which append stored it.
            stored = (row for row in rows if row.reading == logged.reading_us or not logged.event.own_id)
            return min((row.position for row in stored), default=0)
        # No row is left, so the index of ids is believed only if another index has the position too.
        confirmed = (
            "SELECT 1 FROM by_type WHERE position = ?1 UNION SELECT 1 FROM by_stream WHERE position = ?1"
        )
        return next((each for each in positions if self._evidence.one(confirmed, each)), None)

    def _fill(self, waiting: list[Logged], reached: Reached | None, end: int) -> None:
        """Give the positions before `end` to the events that left no trace, unless some of those were refused."""
        # If the events fill the gap exactly, all were stored. Before the first match, the gap's beginning is unknown,
        # so they are added on trial, and the hash chains reject any wrong copy.
        position = end - _positions_of(waiting) - 1
        if reached is None or reached.position == position:
            for logged in waiting:
                position += 1 + logged.skipped
                self._add(logged, position)

    def _add(self, logged: Logged, position: int) -> None:
        """Add a copy of the event at `position`, unless a row there has its content.

        The journal has neither its version nor its final timestamp, so these are inferred from the index and the events
        before it.
        """
        evidence = self._evidence
        event = logged.event
        stream = self._names.id_of(logged.stream_id)
        if logged.command != self._command:
            sql = "SELECT epoch_us FROM candidate WHERE position = ? ORDER BY source DESC"
            before_us = evidence.one(sql, position - 1 - logged.skipped) or 0
            self._command, self._epoch_us = logged.command, max(before_us + 1, logged.earliest_us)
        if stream is None:
            return
        tags = encode_tags(event.tags) if event.tags else None
        for row in evidence.candidates("position = ?", position):
            if (row.stream, row.event_id, row.data) == (stream, event.event_id, event.data) and (
                (row.metadata, row.tags) == (event.metadata, tags)
            ):
                self._versions[stream] = row.version
                self._epoch_us = row.epoch_us
                return
        self._versions[stream] = version = self._version_of(stream, position, logged.version)
        leading = (position, stream, version, event.event_type, event.event_id, event.own_id)
        content = (event.data, event.content_type, event.metadata, event.metadata_type, tags)
        times = (self._epoch_us, logged.reading_us)
        # None stands for the event's hash, which the journal does not have.
        evidence.add("event", FoundIn.JOURNAL, (*leading, *times, *content, None, event.occurred_us))

    def _version_of(self, stream: int, position: int, skipped_to: int | None) -> int:
        one = self._evidence.one
        # A unary plus keeps SQLite from choosing an index by that column.
        version = one("SELECT version FROM by_stream WHERE position = ? AND +stream = ?", position, stream)
        if version is not None:
            return int(version)
        if skipped_to is not None:
            return skipped_to
        previous_version = self._versions.get(stream)
        if previous_version is None:
            sql = "SELECT version FROM candidate WHERE stream = ? AND +position < ? ORDER BY version DESC"
            previous_version = one(sql, stream, position)
        return 0 if previous_version is None else previous_version + 1
