"""The format of the messages in the NATS stream, and their conversion to log entries, without I/O.

An entry's index is the message's sequence number in the stream. Messages that the state machine does not need become
no-op entries, so the indexes have no gaps.
"""

# Throughout, a `record` of None stands for a message that another program has published to the stream.

from __future__ import annotations

import struct
from enum import IntEnum
from typing import Final

import msgspec

from shoal.errors import StorageError
from shoal.raft.log import Kind
from shoal.raft.messages import Entry

_MAGIC: Final = b"\xffshoal"
_FORMAT: Final = 1
_HEADER: Final = struct.Struct(">6sBBQQQII")
UNKNOWN_ID: Final = 0
"""The placeholder id for a NATS message that was purged before this node could read it."""
FOREIGN_ID: Final = 1
"""The placeholder id for a NATS message that was published by a program other than shoal."""


class LogLost(StorageError):
    """The JetStream stream lacks or contradicts log entries that this node already applied."""


class RecordKind(IntEnum):
    """The type of a message. The numbers are stored in the stream, so never reuse one."""

    ENTRY = 1
    CONFIGURATION = 2
    CLAIM = 3
    """Begins a term. The data is the id of its leader."""
    RELEASE = 4
    """Ends a term. The data is the id of the node that should lead next, if one was chosen."""
    BARRIER = 5
    """A no-op record that confirms leadership: if NATS accepts it, its publisher is still the leader."""
    COPY = 6
    """Describes a copy of the databases in the object store."""


class Record(msgspec.Struct, frozen=True, gc=False):
    """One message in the JetStream stream. `id` is random, and `previous` is the preceding record's id.

    Data that is too large for one message is split across consecutive records. `parts` is their number.
    """

    kind: RecordKind
    term: int
    id: int
    previous: int = UNKNOWN_ID
    data: bytes = b""
    part: int = 0
    parts: int = 1


def encode(record: Record) -> bytes:
    """Encode a record as the body of a NATS message."""
    fields = (record.kind, record.term, record.id, record.previous, record.part, record.parts)
    return _HEADER.pack(_MAGIC, _FORMAT, *fields) + record.data


def decode(body: bytes) -> Record | None:
    """Decode a NATS message as a record, or return None if it is not from shoal. Raises StorageError."""
    if not body.startswith(_MAGIC):
        return None
    try:
        _, version, kind, term, record_id, previous, part, parts = _HEADER.unpack_from(body)
        if version == _FORMAT and part < parts:
            return Record(RecordKind(kind), term, record_id, previous, body[_HEADER.size :], part, parts)
    except (struct.error, ValueError):
        pass  # reported below
    raise StorageError(
        "the NATS stream has a message in an unknown format: install the release that wrote it"
    )


def headers(stream: str, expected: int) -> dict[str, str]:
    """Return headers that make NATS reject a message unless the stream's last sequence is `expected`."""
    return {"Nats-Expected-Stream": stream, "Nats-Expected-Last-Sequence": str(expected)}


_ENTRY_KINDS: Final = {RecordKind.ENTRY: Kind.NORMAL, RecordKind.CONFIGURATION: Kind.CONFIGURATION}


def yields(record: Record | None, entry: Entry) -> bool:
    """Whether `entry` is consistent with `record`, the JetStream record at the same log index."""
    # This mirrors `Replay.add`, which makes a no-op of a foreign message, of one from a former leader, of a record
    # about the log itself, such as a claim, and of every part but the first.
    if record is None or record.term < entry.term or record.kind not in _ENTRY_KINDS or record.part:
        return entry.kind == Kind.NO_OP
    if entry.kind == Kind.NO_OP:
        return record.parts > 1  # a multi-part entry becomes a no-op if some of its parts never arrived
    return entry.data.startswith(record.data)


class Replay:
    """Converts the JetStream messages after `index` into log entries.

    Every node gets the same entries, whichever index it starts from.

    A large entry is split across several messages. The entry gets the index of its first message, and is returned once
    its last message has been read. A node that restarts between two of these indexes therefore already has the entry.
    """

    def __init__(self, index: int, term: int) -> None:
        self.sequence = index
        """The JetStream sequence number of the last message that was read."""
        self.term = term
        self.last_id = UNKNOWN_ID
        self._parts: list[bytes] = []

    @property
    def index(self) -> int:
        """The index of the last complete log entry that has been replayed."""
        return self.sequence - len(self._parts)

    def compare_last(self, record: Record | None, entry: Entry | None = None) -> None:
        """Check that `record`, the JetStream message at `sequence`, is the one this node last read. Raises LogLost.

        After a restart, pass as `entry` the journal entry that was made from that message. It must match `record` too.
        """
        found = FOREIGN_ID if record is None else record.id
        same = self.last_id in {UNKNOWN_ID, found} and (record is None or record.term <= self.term)
        if not same or (entry is not None and not yields(record, entry)):
            raise differs_at(self.sequence)
        self.last_id = found

    def add(self, record: Record | None) -> list[Entry]:
        """Process the next JetStream message, and return the log entries that it completes. Raises LogLost."""
        # A lower term means that the publisher had already been replaced as the leader, so its record has no effect.
        if record is None or record.term < self.term:
            return self._skip(FOREIGN_ID if record is None else record.id)
        # A record must name the one before it, and keep its term. Only a claim raises the term, by exactly one.
        linked = record.previous == self.last_id or UNKNOWN_ID in {record.previous, self.last_id}
        if not linked or record.term != self.term + (record.kind == RecordKind.CLAIM):
            raise differs_at(self.sequence)
        # This part does not continue the buffered ones, as when a replay starts in the middle of a large entry.
        if record.part not in {0, len(self._parts)}:
            return self._skip(record.id)
        entries = self._release_parts() if record.part == 0 else []
        self.sequence += 1
        self.term = record.term
        self.last_id = record.id
        self._parts.append(record.data)
        if len(self._parts) == record.parts:
            entries.extend(self._release_parts(record.kind))
        return entries

    def _skip(self, record_id: int) -> list[Entry]:
        self.sequence += 1
        self.last_id = record_id
        # Buffer the message as an empty part, so that it becomes a no-op along with any unfinished entry before it.
        self._parts.append(b"")
        return self._release_parts()

    def _release_parts(self, kind: RecordKind | None = None) -> list[Entry]:
        """Convert the buffered parts of a record that spans several NATS messages into log entries.

        Each message takes up one log index, so one entry is returned per part. The entries are no-ops, except that the
        first one gets the joined payload if `kind` is a kind of log entry. The buffer is cleared.
        """
        entries = [Entry(index + 1, self.term, Kind.NO_OP) for index in range(self.index, self.sequence)]
        if kind is not None and kind in _ENTRY_KINDS:
            entries[0] = Entry(entries[0].index, self.term, _ENTRY_KINDS[kind], b"".join(self._parts))
        self._parts = []
        return entries


def differs_at(sequence: int) -> LogLost:
    """Return the error for a stream whose message at `sequence` belongs to another history than the node's."""
    return LogLost(f"the stream differs from the node's log at entry {sequence}")
