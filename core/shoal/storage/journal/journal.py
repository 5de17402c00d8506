"""The journal: the Raft log in preallocated segments. An event is acknowledged only after it is synced here.

Only one thread at a time may append. `append_records` returns once the records are durable. A failed sync is never
retried, because the kernel may have dropped the pages, so the node must stop.
"""

# A *segment* is one file, with a header and then *records*. A record is a log entry, the *hard state* (Raft's term and
# vote), or the mark of an installed snapshot. Records are never overwritten: a new leader's entry is appended, and
# readers skip the entries that it replaces. When a segment is full, the journal *rolls* to the next one, if possible to
# the *spare*, which was preallocated in the background.

from __future__ import annotations

import threading
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import msgspec

from shoal.errors import DiskFull, JournalCorrupt
from shoal.model.machine.commands import erases
from shoal.raft.log import Configuration, HardState, Kind
from shoal.storage.disk.files import Files
from shoal.storage.disk.generation import BrokenDirectory
from shoal.storage.journal.segment import (
    ALIGNMENT,
    HEADER_BYTES,
    RECORD_OVERHEAD,
    Identity,
    Record,
    SegmentHead,
    encode_record,
    live_entries,
    record_bytes,
)
from shoal.storage.journal.segment_files import DISK_FULL, SegmentFiles

NO_INDEX = 2**63
"""Stands for no entry. It is above every index, so it has no effect on a `min`."""
SMALL_SEGMENT_BYTES = 64 * 1024
BOOKMARK_BYTES = 64 * 1024
"""The distance between bookmarks, and thus about the most that a read parses before its first entry."""

NewRecord = tuple[Kind, int, int, bytes]
"""(kind, index, term, payload); the index is 0 for kinds that are not entries."""


class _Bookmark(msgspec.Struct, frozen=True, gc=False):
    """A place in a segment where a read can begin. The records before it have the checksum `chain`.

    The log ended at `index` when it reached `offset`. So every later entry that has not been replaced lies after it.
    """

    index: int
    offset: int
    chain: int


class _Segment(msgspec.Struct):
    path: Path
    sequence: int
    first_index: int
    last_index: int
    end: int
    bookmarks: tuple[_Bookmark, ...]
    lowest: int = NO_INDEX
    """The lowest entry index in this segment. Entries at or above it in earlier segments have been superseded."""


class JournalStats(msgspec.Struct):
    """Counters since the journal was opened."""

    batches: int = 0
    bytes_appended: int = 0
    sync_seconds: float = 0.0


class Journal:
    """The Raft log on disk. Create it with `open_journal`. Its attributes describe the current log."""

    def __init__(
        self,
        files: Files,
        segment_files: SegmentFiles,
        identity: Identity,
        segment_bytes: int,
        floor_bytes: int,
    ) -> None:
        self._files = files
        self._segment_files = segment_files
        self._segment_bytes = segment_bytes
        self.floor_bytes = floor_bytes
        """The disk space that a new segment must leave free, except with `use_reserve`."""
        self.on_full: Callable[[Callable[[], bool]], None] | None = None
        """Called on the appending thread when the disk has no room for a segment of the usual size."""
        self.on_synced: Callable[[Path, int, bytes], None] = lambda _path, _offset, _beginning: None
        """Called with the segment, offset and first bytes of each synced batch. If it raises, the append fails."""
        self._segments: list[_Segment] = []
        self._stale: list[_Segment] = []
        """The segments from before a Raft snapshot, which are no longer part of the log, but are still on the disk."""
        self._spare_lock = threading.Lock()
        self._fd = -1
        # `_salt` is the checksum of the current segment's header, and seeds those of its records. `_chain` is the
        # checksum of the last record, which the next one repeats.
        self._salt = 0
        self._chain = 0
        self._capacity = 0
        self.identity = identity
        self.first_index = 1
        self.last_index = 0
        self.last_term = 0
        self.hard_state = HardState()
        self.configurations: list[tuple[int, Configuration]] = []
        """The (index, configuration) pairs in the log, starting with the one in effect before the first entry."""
        self.terms: list[tuple[int, int]] = []
        """A (first index, term) pair for each run of entries with the same term."""
        self.previous_term = 0
        """Term of the entry before `first_index`."""
        # `shoal.node.erasure` watches this index, to wipe the deleted events from the databases and the journal.
        self.erasing_index = 0
        """The last entry that deletes a stream permanently or drops a store, or 0 if none has been seen."""
        self.on_erasing: Callable[[], object] = lambda: None
        """Called on any thread when `erasing_index` has grown."""
        self.backed_up_index = NO_INDEX
        """The entry after which a directory of backups last asked for changes."""
        self.stats = JournalStats()
        self.was_mended = False
        """Whether damaged records were dropped at startup."""
        self.notes: list[str] = []
        """Messages for the operator about problems that were found and repaired at startup."""

    # -- reading ---------------------------------------------------------------------------------

    def read(self, after: int) -> Iterator[Record]:
        """Iterate over the entries after index `after`, one segment at a time, skipping any that were replaced."""
        segments = tuple(self._segments)  # copied, because another thread may drop segments
        # `replace` copies each segment too, so that appends during the iteration do not move its end.
        return self._read(after, [*map(msgspec.structs.replace, segments)])

    def _read(self, after: int, segments: Sequence[_Segment]) -> Iterator[Record]:
        """Yield the entries in `segments` after index `after`, ignoring bytes beyond each segment's recorded `end`."""
        for place, segment in enumerate(segments):
            if segment.last_index <= after:
                continue
            start = next(each for each in reversed(segment.bookmarks) if each.index <= max(after, 0))
            records = self._segment_files.read(segment.path, start.offset, start.chain, segment.end)
            replaced_from = min((later.lowest for later in segments[place + 1 :]), default=NO_INDEX)
            yield from (r for r in live_entries(records) if after < r.index < replaced_from)

    def segments_from(self, index: int) -> list[tuple[Path, int]]:
        """Return the segments with entries from `index` on, and where their records end. Safe on any thread."""
        return [(each.path, each.end) for each in tuple(self._segments) if each.last_index >= index]

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if `index` is outside `first_index` - 1 to `last_index`."""
        if not self.first_index - 1 <= index <= self.last_index:
            return None
        runs = bisect_right(self.terms, index, key=lambda run: run[0])
        return self.terms[runs - 1][1] if runs else self.previous_term

    @property
    def configuration(self) -> Configuration:
        """The latest configuration in the log."""
        return self.configurations[-1][1] if self.configurations else Configuration()

    @property
    def configuration_index(self) -> int:
        """The index of the entry that holds the latest configuration."""
        return self.configurations[-1][0] if self.configurations else 0

    def fits(self, payload_bytes: int, records: int = 1) -> bool:
        """Whether records with this total payload size fit in the current segment. Safe to call from any thread."""
        need = payload_bytes + records * (RECORD_OVERHEAD + ALIGNMENT)
        return self._segments[-1].end + need <= self._capacity

    @property
    def current_path(self) -> Path:
        """The segment to which records are appended."""
        return self._segments[-1].path

    @property
    def segment_count(self) -> int:
        """The number of segments on disk, excluding the file that is preallocated for the next segment."""
        return len(self._segments)

    # -- appending -------------------------------------------------------------------------------

    def append_records(self, records: Sequence[NewRecord], *, use_reserve: bool = False) -> int:
        """Append records as one batch and sync them. Returns the duration of the sync in nanoseconds.

        Raises DiskFull (nothing was written) or OSError (the node must stop).

        An entry whose index is already in the log replaces the existing entry and discards all later ones.
        """
        need = sum(record_bytes(len(payload)) for _, _, _, payload in records)
        if self._segments[-1].end + need > self._capacity:
            self._roll(need, use_reserve=use_reserve)
        segment = self._segments[-1]
        # Each record says how much was durable before it, so that recovery can tell damage from a torn last batch.
        synced_to = segment.end
        chain = self._chain
        parts: list[bytes] = []
        for kind, index, term, payload in records:
            data, chain = encode_record(
                kind, index, term, payload, synced_to=synced_to, chain=chain, salt=self._salt
            )
            parts.append(data)
        batch = parts[0] if len(parts) == 1 else b"".join(parts)
        self._files.write(self._fd, batch, segment.end)
        elapsed_ns = self._sync()
        self.on_synced(segment.path, segment.end, batch[:RECORD_OVERHEAD])
        self._advance(segment.end + len(batch), chain)
        self.stats.batches += 1
        self.stats.bytes_appended += len(batch)
        for record in records:
            self._note(*record)
        return elapsed_ns

    def _advance(self, end: int, chain: int) -> None:
        """Move the end of the current segment past new records. Call this before `_note` changes `last_index`."""
        segment = self._segments[-1]
        if segment.end - segment.bookmarks[-1].offset >= BOOKMARK_BYTES:
            segment.bookmarks += (_Bookmark(self.last_index, segment.end, self._chain),)
        segment.end = end
        self._chain = chain

    def _sync(self) -> int:
        started = time.perf_counter_ns()
        self._files.sync_data(self._fd)
        elapsed_ns = time.perf_counter_ns() - started
        self.stats.sync_seconds += elapsed_ns / 1e9
        return elapsed_ns

    def reserve_space(self, payload_bytes: int, *, use_reserve: bool = False) -> None:
        """Start a new segment if the current one has no space for a record of `payload_bytes`.

        Raises DiskFull, in which case nothing was written.
        """
        if not self.fits(payload_bytes):
            self._roll(record_bytes(payload_bytes), use_reserve=use_reserve)

    def _note(self, kind: Kind, index: int, term: int, payload: bytes) -> None:
        if kind.is_entry:
            if index <= self.last_index:
                self._forget_from(index)
            self.last_index = index
            segment = self._segments[-1]
            segment.last_index = index
            segment.lowest = min(segment.lowest, index)
            if term != self.last_term or not self.terms:
                self.last_term = term
                self.terms.append((index, term))
            self.notice(kind, index, payload)
        if kind is Kind.CONFIGURATION:
            self.configurations.append((index, msgspec.msgpack.decode(payload, type=Configuration)))
        elif kind is Kind.HARD_STATE:
            self.hard_state = msgspec.msgpack.decode(payload, type=HardState)

    def notice(self, kind: Kind, index: int, payload: bytes) -> None:
        """Update `erasing_index` for an entry that is in the journal, or is about to be written."""
        if kind is Kind.NORMAL and index > self.erasing_index and erases(payload):
            self.erasing_index = index
            self.on_erasing()

    def _forget_from(self, index: int) -> None:
        """Forget the terms and configurations from `index` on, because those entries are being replaced."""
        # The last erasing entry may be among them, and the one before it is not known. `index` is a safe upper bound.
        self.erasing_index = min(self.erasing_index, index)
        while self.terms and self.terms[-1][0] >= index:
            self.terms.pop()
        while self.configurations and self.configurations[-1][0] >= index:
            self.configurations.pop()
        self.last_term = self.terms[-1][1] if self.terms else self.previous_term

    # -- segments --------------------------------------------------------------------------------

    def prepare_spare(self) -> None:
        """Preallocate the next segment, unless it exists or the disk has too little free space.

        This method may run on another thread, concurrently with the journal's other methods.
        """
        with self._spare_lock:
            self._segment_files.prepare_spare(self._segment_bytes, self.floor_bytes)

    def end_segment(self) -> int:
        """Begin a new segment, so that all entries so far can be dropped. Returns the last of them.

        Call this on the thread that appends. On a nearly full disk the new segment is small. Raises DiskFull, OSError.
        """
        # A segment without entries can serve as the new one.
        if self._segments[-1].lowest != NO_INDEX:
            with self._spare_lock:
                spare = self._segment_files.has_spare()
                size = self._segment_bytes
                if not spare and not self._segment_files.has_space(size + self.floor_bytes):
                    size = min(size, SMALL_SEGMENT_BYTES)
                self._start_segment(self._next_head(size), spare=spare)
            # A salvage cannot tell an empty segment from one whose first block of records was wiped. So give the
            # segment a record that changes nothing.
            state = self.hard_state
            self.append_records([(Kind.HARD_STATE, 0, state.term, msgspec.msgpack.encode(state))])
        return self.last_index

    def needs_spare(self) -> bool:
        """Whether the current segment is half full, so that the next one should be prepared."""
        return self._segments[-1].end * 2 > self._capacity

    def drop_through(self, index: int) -> int:
        """Remove the segments that contain only entries at or before `index`. Returns how many were removed.

        The caller must ensure that those entries are durable in the databases. Another thread may append meanwhile,
        because the last segment is never removed.
        """
        dropped = 0
        while self.droppable(index):
            self._segment_files.remove(self._segments.pop(0).path)
            self.first_index = self._segments[0].first_index
            dropped += 1
        return dropped

    def droppable(self, index: int) -> bool:
        """Whether `drop_through` would remove anything."""
        return len(self._segments) > 1 and self._segments[0].last_index <= index

    def surplus_through(self, segments: int) -> int:
        """Return the index to pass to `drop_through` so that at most `segments` segments remain.

        Returns 0 if the journal is already that short.
        """
        return self._segments[-segments - 1].last_index if len(self._segments) > segments else 0

    # -- installing a Raft snapshot --------------------------------------------------------------

    def has_space_to_reset(self) -> bool:
        """Try to allocate the spare segment that `reset_to` needs. Return whether the journal now has a spare."""
        self.prepare_spare()
        return self._segment_files.has_spare()

    def reset_to(self, index: int, term: int, configuration: Configuration, configuration_index: int) -> None:
        """Make the log continue after entry `index`, the end of an installed snapshot (Raft paper, figure 13, rule 6).

        That entry must be durable in the databases. The hard state is kept. Later entries are kept only if the log
        contains an entry with this `index` and `term`. The call is safe to repeat after a power cut. Raises DiskFull
        (nothing changed) or OSError (the node must stop).
        """
        if self.term_at(index) != term:
            self._replace(index, term, configuration, configuration_index)
        self._remove_stale()
        mark = msgspec.msgpack.encode((index, term))
        self.append_records([(Kind.RAFT_SNAPSHOT, 0, term, mark)], use_reserve=True)
        self.drop_through(index)

    def _replace(self, index: int, term: int, configuration: Configuration, configuration_index: int) -> None:
        """Start a segment whose header says that the log begins after `index`. Older segments become stale."""
        head = msgspec.structs.replace(
            self._next_head(self._segment_bytes),
            first_index=index + 1,
            last_term=term,
            configuration=configuration,
            configuration_index=configuration_index,
        )
        with self._spare_lock:
            self._start_segment(head, spare=self._segment_files.has_spare())
        # `_begin_at` marks every listed segment as stale, so the new one is taken out meanwhile.
        started = self._segments.pop()
        self._begin_at(head)
        self._segments.append(started)

    def _remove_stale(self) -> None:
        """Delete the segment files that a journal reset made obsolete.

        The oldest goes first, so that an interruption leaves no gap between the remaining segments.
        """
        while self._stale:
            self._segment_files.remove(self._stale.pop(0).path)

    # -- rolling ---------------------------------------------------------------------------------

    def _roll(self, need: int, *, use_reserve: bool) -> None:
        with self._spare_lock:
            size = max(self._segment_bytes, HEADER_BYTES + need)
            spare = self._segment_files.has_spare() and size == self._segment_bytes
            if not spare and not use_reserve and not self._segment_files.has_space(size + self.floor_bytes):
                if self.on_full is not None and size == self._segment_bytes:
                    self.on_full(self._has_room)
                raise DiskFull(DISK_FULL)
            self._start_segment(self._next_head(size), spare=spare)

    def _has_room(self) -> bool:
        """Whether the next segment fits. A spare counts, because it may have taken the space that was just freed."""
        files = self._segment_files
        return files.has_spare() or files.has_space(self._segment_bytes + self.floor_bytes)

    def _next_head(self, size: int) -> SegmentHead:
        return SegmentHead(
            self.identity,
            self._segments[-1].sequence + 1 if self._segments else 1,
            size,
            self.last_index + 1,
            self.last_term,
            self._chain,
            self.hard_state,
            self.configuration,
            self.configuration_index,
        )

    def _start_segment(self, head: SegmentHead, *, spare: bool) -> None:
        path, fd, salt = self._segment_files.create(head, spare=spare)
        if self._fd >= 0:
            self._files.close(self._fd)
        self._fd = fd
        self._add_segment(path, head, salt)

    def _add_segment(self, path: Path, head: SegmentHead, salt: int) -> None:
        self._salt = salt
        self._chain = salt
        self._capacity = head.size
        bookmarks = (_Bookmark(0, HEADER_BYTES, salt),)
        self._segments.append(
            _Segment(path, head.sequence, head.first_index, head.first_index - 1, HEADER_BYTES, bookmarks)
        )

    def close(self) -> None:
        """Close the file; everything appended is durable already."""
        if self._fd >= 0:
            self._files.close(self._fd)
            self._fd = -1

    # -- opening ---------------------------------------------------------------------------------

    def _enter(self, path: Path, head: SegmentHead, salt: int) -> None:
        """Begin to load a segment, and check that it follows the previous one."""
        if not self._segments:
            self.identity = head.identity
            self._begin_at(head)
        elif head.chain != self._chain or head.sequence != self._segments[-1].sequence + 1:
            raise JournalCorrupt(f"{path}: this segment does not follow the one before; a segment is missing")
        elif (head.first_index - 1, head.last_term) != (self.last_index, self.last_term):
            self._begin_at(head)  # the segment restarts the log after a Raft snapshot
        self._add_segment(path, head, salt)

    def _take(self, record: Record) -> None:
        self._advance(record.end, record.checksum)
        self._note(record.kind, record.index, record.term, record.payload)

    def _adopt(self, path: Path, applied: Callable[[], int], *, last: bool) -> None:
        """Load an existing segment. The `last` one is opened for appending, after any torn record is cut off."""
        found = self._segment_files.scan(path, last=last, begin=partial(self._enter, path), take=self._take)
        # The databases get only synced entries. If they are ahead, this is damage, and no write that a power cut tore.
        if found.torn and applied() > self.last_index:
            raise JournalCorrupt(f"{path}: the record at byte {found.end} was durable and is damaged")
        if last:
            self._fd = self._files.open(path)
            self.notes += self._segment_files.repair_end(path, self._fd, found)

    def _begin_at(self, head: SegmentHead) -> None:
        """Make the segment with header `head` the start of the log, and mark all earlier segments for removal."""
        self._stale += self._segments
        self._segments.clear()
        self.first_index = head.first_index
        self.last_index = head.first_index - 1
        self.last_term = self.previous_term = head.last_term
        self.terms.clear()
        self.erasing_index = 0
        self.hard_state = head.hard_state
        self.configurations = [(head.configuration_index, head.configuration)]


def open_journal(
    files: Files,
    directory: Path,
    new_identity: Callable[[], Identity],
    *,
    segment_bytes: int,
    floor_bytes: int,
    may_create: bool,
    applied: Callable[[], int] = lambda: 0,
) -> Journal:
    """Open the journal and truncate a partly written last record. With `may_create`, create a missing journal.

    Raises JournalCorrupt if a durable record is damaged or missing, and StorageError if there is no journal and
    `may_create` is false. `applied` returns an entry that the databases have, and that therefore cannot be torn.
    """
    files.mkdir(directory)
    files.sync_dir(directory.parent)
    segment_files = SegmentFiles(files, directory)
    paths = segment_files.paths()
    journal = Journal(files, segment_files, Identity("", "", b""), segment_bytes, floor_bytes)
    if not paths:
        if not may_create:
            raise BrokenDirectory(f"{directory}: the journal is missing though the database holds data")
        journal.identity = new_identity()
        journal._start_segment(journal._next_head(segment_bytes), spare=False)  # noqa: SLF001 - the class's factory
        return journal
    for path in paths:
        journal._adopt(path, applied, last=path == paths[-1])  # noqa: SLF001 - the class's factory
    journal._remove_stale()  # noqa: SLF001 - the class's factory
    return journal
