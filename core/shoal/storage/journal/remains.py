"""Finds what a damaged journal holds behind its last damage. This module does no I/O."""

# Suppose that a journal has the entries 1 to 100, and the record of entry 40 is unreadable. At that gap, `whole_from`
# becomes None. The next entry starts the list again, so in the end `whole_from` is 41, and `entries` has 41 to 100.

from __future__ import annotations

import msgspec

from shoal.raft.log import Configuration, HardState, Kind
from shoal.storage.journal.segment import (
    HEADER_BYTES,
    RECORD_MAGIC,
    Record,
    SegmentError,
    SegmentHead,
    decode_head,
    valid_records,
)


class Remains:
    """Reads the segments of a journal, oldest first."""

    def __init__(self) -> None:
        self.head: SegmentHead | None = None
        """The header of the latest segment, unless it is damaged."""
        self.whole_from: int | None = None
        """The index from which `entries` is the whole log, or None if damage may hide the last entries."""
        self.entries: list[Record] = []
        self.torn_records = 0
        """How many records begin in the unreadable bytes at the end."""
        self.hard_state = HardState()
        # This has every readable configuration by its log index, even those before the damage.
        self.configurations: dict[int, Configuration] = {}
        self.written_bytes = 0
        # This is the checksum of the last record that was read, or that of the header (the *salt*) before a segment's
        # first record. The next segment's header repeats it as `chain`.
        self._chain = 0

    @property
    def last_index(self) -> int:
        """The last entry that can be read."""
        return (self.whole_from or 1) + len(self.entries) - 1

    def add(self, data: bytes, *, last: bool) -> None:
        """Take in the next segment."""
        try:
            head, salt = decode_head(data[:HEADER_BYTES])
        except SegmentError:
            self.head = self.whole_from = None
            return
        # Start again after damage, or if this segment does not continue exactly where the previous one ended.
        if self.whole_from is None or (head.chain, head.first_index) != (self._chain, self.last_index + 1):
            self.whole_from = head.first_index
            self.entries = []
        self.head = head
        self.hard_state = head.hard_state
        self._chain = salt
        self.configurations[head.configuration_index] = head.configuration
        records = [*valid_records(data.ljust(head.size, b"\0"), HEADER_BYTES, salt)]
        end = HEADER_BYTES
        for record in records:
            # Unreadable bytes before this record are damage, unless they are in the last segment and nothing proves
            # that they were ever synced. `synced_to` is how many bytes were durable when a record was written.
            if record.offset != end:
                if last and records[-1].synced_to <= end:
                    break  # a power cut has torn the last batch
                self.whole_from = None
            self._take(record)
            end = record.end
        self.written_bytes += end
        self.torn_records = 1 + data.count(RECORD_MAGIC, end + 1) if data[end:].strip(b"\0") else 0

    def _take(self, record: Record) -> None:
        self._chain = record.checksum
        if record.kind is Kind.HARD_STATE:
            self.hard_state = msgspec.msgpack.decode(record.payload, type=HardState)
        elif record.kind.is_entry:
            # An entry replaces all from its index on, so nothing that was lost before it can matter from there.
            if self.whole_from is None or record.index < self.whole_from:
                self.whole_from = record.index
            self.entries[record.index - self.whole_from :] = [record]
            if record.kind is Kind.CONFIGURATION:
                self.configurations[record.index] = msgspec.msgpack.decode(record.payload, type=Configuration)
