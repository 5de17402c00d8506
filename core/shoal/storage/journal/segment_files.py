"""Creates, reads, repairs and removes the journal's segment files, so that a power cut is safe at any time.

`shoal.storage.journal.segment` defines the file format. `shoal.storage.journal.journal` builds the Raft log from the
records.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path

from shoal.errors import DiskFull, JournalCorrupt
from shoal.storage.disk.files import NO_SPACE, Files, preallocate
from shoal.storage.journal.segment import (
    Record,
    Scan,
    SegmentError,
    SegmentHead,
    chained_records,
    decode_head,
    encode_head,
    encode_record,
    scan,
)

SUFFIX = ".seg"
SPARE = "spare"
DISK_FULL = "the disk is full: free some space, then appends resume automatically"


class SegmentFiles:
    """The segments in one directory, and the spare: a file that is allocated in advance to become the next segment."""

    def __init__(self, files: Files, directory: Path) -> None:
        self._files = files
        self._directory = directory

    def paths(self) -> list[Path]:
        """All segments, oldest first."""
        return [
            self._directory / name for name in self._files.names(self._directory) if name.endswith(SUFFIX)
        ]

    def scan(
        self,
        path: Path,
        *,
        last: bool,
        begin: Callable[[SegmentHead, int], None],
        take: Callable[[Record], None],
    ) -> Scan:
        """Pass a segment's header and salt to `begin`, and then each record to `take`. Raises JournalCorrupt."""
        data = self._files.read(path)
        begin(*_head_of(path, data))
        found = scan(data, last=last, take=take)
        if found.corrupt_at is not None:
            raise _damaged_record(path, found.corrupt_at)
        return found

    def read(self, path: Path, offset: int, chain: int, end: int) -> list[Record]:
        """Return the durable records from byte `offset` to `end`. Raises JournalCorrupt.

        `chain` is the checksum of the record before `offset`.
        """
        data = self._files.read(path)
        found = chained_records(data, offset, chain, _head_of(path, data)[1], end)
        records = [*takewhile(lambda record: record.end <= end, found)]
        if (reached := records[-1].end if records else offset) < end:
            raise _damaged_record(path, reached)
        return records

    def repair_end(self, path: Path, fd: int, found: Scan) -> list[str]:
        """Cut a torn record off the last segment and restore the file's size. Returns messages for the operator."""
        notes: list[str] = []
        missing = found.head.size - self._files.size(path)
        if missing > 0:
            notes.append(
                f"{path} is {missing:,} bytes shorter than when it was created, which a power cut cannot cause: "
                "acknowledged events may be missing, so compare the data with a backup"
            )
        if found.torn:
            notes.append(
                f"the last record of {path}, at byte {found.end}, was incomplete and was cut off; "
                "after a power cut this is expected, and the write had not been acknowledged"
            )
        if missing > 0 or found.torn:
            self._files.truncate(fd, found.end)
            self._files.allocate(fd, found.head.size)
            self._files.sync_data(fd)
        return notes

    def has_space(self, size: int) -> bool:
        """Whether the disk has `size` bytes free."""
        return self._files.free_bytes(self._directory) >= size

    def has_spare(self) -> bool:
        """Return whether the spare, the preallocated file for the next segment, exists."""
        return SPARE in self._files.names(self._directory)

    def prepare_spare(self, size: int, floor_bytes: int) -> None:
        """Preallocate the file for the next segment, unless it exists or would leave less than `floor_bytes` free."""
        if not self.has_spare() and self.has_space(size + floor_bytes):
            preallocate(self._files, self._directory / SPARE, size)

    def create(
        self, head: SegmentHead, *, spare: bool, records: Sequence[Record] = ()
    ) -> tuple[Path, int, int]:
        """Create a segment durably, and return its path, its open descriptor and the salt of its checksums.

        If `spare` is set, the preallocated spare file is used. If DiskFull is raised, no segment was created. If
        OSError is raised, the node must stop. The segment appears together with its first `records`.
        """
        size = head.size
        temporary = self._directory / SPARE
        if not spare and self.has_spare():
            self._files.unlink(temporary)
        with _as_disk_full():
            fd = self._files.open(temporary) if spare else self._files.create(temporary)
        header, salt = encode_head(head)
        block = bytearray(header)
        chain = salt
        for each in records:
            data, chain = encode_record(
                each.kind, each.index, each.term, each.payload, synced_to=len(block), chain=chain, salt=salt
            )
            block += data
        path = self._directory / f"{head.sequence:016d}{SUFFIX}"
        try:
            with _as_disk_full():
                self._files.allocate(fd, size)
                self._files.write(fd, bytes(block), 0)
        except DiskFull:
            self._files.close(fd)
            self._files.unlink(temporary)
            raise
        self._files.sync_data(fd)
        self._files.replace(temporary, path)
        self._files.sync_dir(self._directory)
        return path, fd, salt

    def remove(self, path: Path) -> None:
        """Remove a segment durably."""
        self._files.unlink(path)
        # Sync after each removal, so that a power cut cannot leave a gap between the remaining segments.
        self._files.sync_dir(self._directory)


def _head_of(path: Path, data: bytes) -> tuple[SegmentHead, int]:
    try:
        return decode_head(data)
    except SegmentError as error:
        raise JournalCorrupt(f"{path}: {error}") from error


def _damaged_record(path: Path, offset: int) -> JournalCorrupt:
    return JournalCorrupt(
        f"{path}: the record at byte {offset} was durable and is damaged",
        path=str(path),
        offset=offset,
    )


@contextmanager
def _as_disk_full() -> Iterator[None]:
    """Convert an out-of-space OSError to DiskFull. Other errors propagate unchanged."""
    try:
        yield
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise
        raise DiskFull(DISK_FULL) from error
