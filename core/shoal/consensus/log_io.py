"""Reads and writes the Raft log in the journal: at startup, during replication, and in a recovery."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from shoal.consensus.ports import Log, LoggedEntry, Records
from shoal.errors import ConfigError, DiskFull
from shoal.raft.entries import LogStart, encode_configuration
from shoal.raft.history import with_new_history
from shoal.raft.log import Configuration, HardState, Kind, Member
from shoal.raft.membership import after_change
from shoal.raft.messages import Entry, Ready
from shoal.raft.state import Own

FETCH_BYTES: Final = 1024 * 1024
IDLE_TICKS_MAX: Final = 16
TAIL: Final = 8
"""How many of its last entries a node without databases reads at its start, to learn which are committed."""


def read_start(log: Log, applied: int | None) -> LogStart:
    """Return the Raft core's initial state, including the log entries after index `applied`. Blocks.

    `applied` is None on a node without databases. Such a node never applies entries, so none are kept.
    """
    first, last = log.first_index, log.last_index
    # `log.read` returns the entries after the given index.
    tail = [
        _entry(record) for record in log.read(max(first - 1, last - TAIL) if applied is None else applied)
    ]
    # Without databases, the entries that the journal has dropped count as applied.
    entries, applied_index = ([], first - 1) if applied is None else (tail, applied)
    return LogStart(
        first,
        log.previous_term,
        log.terms,
        last,
        entries,
        log.configurations,
        applied_index,
        _proven_commit(tail),
    )


def _proven_commit(entries: Sequence[Entry]) -> int:
    """Return the last entry that must be committed, because a command follows it.

    A leader proposes a command only when its previous command, or else the entry that began its term, is committed.
    """
    others = [entry for entry in entries if entry.kind != Kind.CONFIGURATION]
    return max((before.index for before, entry in pairwise(others) if entry.kind == Kind.NORMAL), default=0)


def _entry(record: LoggedEntry) -> Entry:
    return Entry(record.index, record.term, int(record.kind), record.payload)


def configuration_record(configuration: Configuration) -> tuple[Kind, int, int, bytes]:
    """Return the first record of a log. The same configuration gives the same bytes on every member."""
    # A record is (kind, index, term, payload).
    return (Kind.CONFIGURATION, 1, 0, msgspec.msgpack.encode(configuration))


def write_first_configuration(log: Log, members: Sequence[Member]) -> None:
    """Write the first configuration to an empty log."""
    log.append_records([configuration_record(Configuration(tuple(members)))], use_reserve=True)


def require_only_member(own_id: str, configuration: Configuration, data_dir: Path) -> None:
    """Raise ConfigError unless `own_id` is the only member. A standalone node must form a quorum by itself."""
    members = [member.node_id for member in configuration.members]
    if members != [own_id]:
        raise ConfigError(
            "mode",
            f"{data_dir} belongs to member {own_id} of a cluster ({', '.join(members)}): start it with --mode cluster "
            "and its --tls-dir",
        )


def begin_log(log: Log, members: Sequence[Member]) -> bool:
    """If the log is empty, write the initial Raft configuration and return True. Does blocking I/O.

    Otherwise return False. This happens if a leader has already sent entries to this node.
    """
    if log.last_index == 0:
        write_first_configuration(log, members)
        return True
    return False


def write_sole_voter(log: Log, own: Own, term: int, random_bytes: bytes) -> None:
    """Make this node (`own`) the only voter, in a term above `term`. Blocks. Raises OSError, DiskFull.

    Used after a loss of quorum or a restore. Events that only other members had are lost, and new events reuse their
    positions. To let clients detect this, the store gets a new history id, made from `random_bytes`.
    """
    state = HardState(max(term, log.hard_state.term) + 1)
    before = log.configurations[-1][1] if log.configurations else Configuration()
    # Keep the hash of this node's public key, because a member without one is accepted with any key.
    known = before.find(own.node_id)
    key_hash = b"" if known is None else known.key_hash
    members = (Member(own.node_id, own.incarnation, key_hash=key_hash),)
    alone = msgspec.structs.replace(with_new_history(before, random_bytes), members=members)
    records: Records = [
        (Kind.HARD_STATE, 0, state.term, msgspec.msgpack.encode(state)),
        (
            Kind.CONFIGURATION,
            log.last_index + 1,
            state.term,
            # `after_change` lists the keys of the removed members as retired.
            encode_configuration(after_change(before, alone)),
        ),
    ]
    log.append_records(records, use_reserve=True)


class LogWriter:
    """Writes entries, term and vote on the journal's thread.

    The callback `give_reserve` releases the disk space that was set aside for when the disk is full.
    """

    def __init__(self, log: Log, give_reserve: Callable[[], None]) -> None:
        self._log = log
        self._give_reserve = give_reserve

    def reserve_space(self, size: int, *, use_reserve: bool) -> None:
        """Reserve disk space before proposing an entry, because an entry cannot be withdrawn once followers have it."""
        try:
            self._log.reserve_space(size, use_reserve=use_reserve)
        except DiskFull:
            if not use_reserve:
                raise
            self._give_reserve()
            self._log.reserve_space(size, use_reserve=True)

    def persist(self, ready: Ready) -> int:
        """Write `ready` durably, and return the duration of the sync in nanoseconds. Raises DiskFull, OSError.

        On a full disk, Raft's internal records may use the disk space kept in reserve, so that Raft keeps working.
        Entries with client commands may not.
        """
        records: list[tuple[Kind, int, int, bytes]] = []
        state = ready.hard_state
        if state is not None:
            records.append((Kind.HARD_STATE, 0, state.term, msgspec.msgpack.encode(state)))
        # `own` stays true if all records are Raft's own, so that none is a client's command.
        own = True
        for entry in ready.entries:
            records.append((Kind(entry.kind), entry.index, entry.term, entry.data))
            own &= entry.kind != Kind.NORMAL
        try:
            return self._log.append_records(records, use_reserve=own)
        except DiskFull:
            if not own:
                raise
            self._give_reserve()
            return self._log.append_records(records, use_reserve=True)


class _Remainder(NamedTuple):
    """The record that did not fit into a read, and the records after it."""

    first: LoggedEntry
    rest: Iterator[LoggedEntry]


class LogReader:
    """Reads log entries from the journal when a follower needs entries that are no longer in memory.

    `read` runs on the journal's thread, and `release_if_idle` runs on the event loop.

    Consecutive reads share one iterator, to avoid rescanning a segment. The iterator may return entries that have since
    been overwritten. This is safe, because the Raft core sees that their terms are wrong and requests them again.
    """

    def __init__(self, log: Log) -> None:
        self._log = log
        self._remainder: _Remainder | None = None
        self._idle_ticks = 0

    def read(self, index: int) -> list[Entry]:
        """Return one or more entries starting at `index`, or an empty list if the journal has dropped that index."""
        self._idle_ticks = 0
        try:
            return self._read(index)
        except FileNotFoundError:  # the segment was deleted after the log had listed it
            return []

    def _read(self, index: int) -> list[Entry]:
        # A read keeps its state in local variables, because `release_if_idle` can run while it waits for the disk.
        remainder, self._remainder = self._remainder, None
        if remainder is not None and remainder.first.index == index:
            first: LoggedEntry | None = remainder.first
            rest = remainder.rest
        else:
            rest = iter(self._log.read(index - 1))
            first = next(rest, None)
        if first is None or first.index != index:
            return []
        found = [_entry(first)]
        size = len(first.payload)
        for record in rest:
            size += len(record.payload)
            if size > FETCH_BYTES:
                self._remainder = _Remainder(record, rest)
                break
            found.append(_entry(record))
        return found

    def release_if_idle(self) -> None:
        """Call this on each timer tick. Frees the buffered records after `IDLE_TICKS_MAX` ticks without a read."""
        self._idle_ticks += 1
        if self._idle_ticks > IDLE_TICKS_MAX:
            self._remainder = None
