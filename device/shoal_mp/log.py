"""The flash log: numbered records with chained CRCs, in segment files named after their first record number.

A segment is `CRC of the previous record u32 | records`, and a record is `length u16 | CRC u32 | payload`.
"""

import os
from binascii import crc32
from struct import pack, unpack_from

from . import files

if False:  # for the type checker: MicroPython has no such module
    from collections.abc import Iterator


def _chain(previous: int, seq: int, data: bytes | memoryview) -> int:
    return crc32(data, crc32(pack("<I", seq), previous))


def _intact(data: memoryview, start: int, seq: int, previous: int) -> bool:
    """Return whether an undamaged record with the number `seq` begins at offset `start`."""
    room = len(data) - start - 6
    if room < 1:
        return False
    size, crc = unpack_from("<HI", data, start)
    return bool(0 < size <= room and crc == _chain(previous, seq, data[start + 6 : start + 6 + size]))


def _scan(data: memoryview, seq: int, stop: int) -> "Iterator[tuple[int, int, int, int, int]]":
    """Yield (number, previous CRC, CRC, start offset, end offset) for each intact record of a segment.

    `seq` is the number of the segment's first record. The scan ends before record number `stop`.
    """
    start = intact_end = 4
    previous = int.from_bytes(data[:4], "little")
    while seq < stop and start + 6 < len(data):
        size, crc = unpack_from("<HI", data, start)
        end = start + 6 + size
        if _intact(data, start, seq, previous):
            intact_end = end
            yield seq, previous, crc, start, end
        elif start == intact_end:
            # This record is damaged, so its length is unreliable: try each offset as the start of the next record. The
            # next record's CRC depends on this record's CRC, so try both the stored and the recomputed value. To save
            # time, skip the search if the previous record was damaged too.
            computed = _chain(previous, seq, b"")
            for candidate in range(start + 7, start + 1031):
                computed = crc32(data[candidate - 1 : candidate], computed)
                if _intact(data, candidate, seq + 1, computed):
                    crc = computed
                if _intact(data, candidate, seq + 1, crc):
                    end = candidate
                    break
        seq, previous, start = seq + 1, crc, end


class Log:
    """The device's event log on flash.

    The constructor writes nothing, and raises OSError if the directory is unreadable. All other I/O errors are stored
    in `error` instead of being raised.
    """

    def __init__(
        self, path: str, segment_bytes: int = 4096, segments: int = 64, full: str = "drop_oldest"
    ) -> None:
        if segment_bytes > 4096 or segments < 2 or full not in ("drop_oldest", "refuse"):
            raise ValueError("invalid log settings")
        self.path = path
        self.segment_bytes = segment_bytes
        self.segments = segments
        self.full = full
        self.error: Exception | None = None
        self.last = 0  # the number of the newest record
        self.mark = 0  # the number of the newest record that a node has acknowledged
        self.crc = 0  # the CRC of the newest record
        self._size = 0  # the newest segment's size, or 0 if the next write must start a new segment
        self.buffer = memoryview(bytearray(4096))  # allocated once, before the heap is fragmented
        self._firsts = sorted(map(int, filter(str.isdigit, files.retry(os.listdir, path))))
        if self._firsts:
            first = self._firsts[-1]
            data = self._load(first)
            self.last = first - 1
            for record in _scan(data, first, first + 4096):
                self.last, _, self.crc, _, self._size = record
            # Damaged bytes at the end of the segment may have held records, whose numbers must not be reused. Skip one
            # number for every 7 damaged bytes, the size of the smallest record. If the read failed, `data` is empty:
            # assume that a whole segment is damaged.
            self.last += ((len(data) or 4096) - self._size + 6) // 7
        self._saved = state = bytes(self._load("id"))
        if state[20:] != pack("<I", crc32(state[:20])):
            # No valid log id was saved, so create one. Any existing records may already have been sent under the old
            # id. In that case, also set `parent` (the log's previous id) to a random value. This makes the node check
            # the records for duplicates.
            state = os.urandom(16 if self.last else 8) + bytes(12)
        # `dropped` counts the events that were lost before they got a record number, and are not yet reported.
        self.id, self.parent, self.dropped = unpack_from("<8s8sI", state)

    def append(self, payloads: list[bytes]) -> int:
        """Append payloads of 1 to 1024 bytes each, durably and in order. Returns how many were stored."""
        before = self.last
        try:
            while rest := payloads[self.last - before :]:
                try:
                    self._write(rest)
                except OSError as error:
                    if error.args[0] != 28:  # ENOSPC
                        self._size = 0
                        raise
                    if len(self._firsts) < 2 and self._size:
                        # The flash is full, and there is no older segment to drop. A new segment may still fit, because
                        # littlefs stores a small file in its directory's block. The old segment's block is freed once a
                        # node has acknowledged its records.
                        self._size = 0
                    elif self.full == "refuse" or len(self._firsts) < 2:
                        raise
                    else:
                        self._drop_oldest()
        except (OSError, MemoryError) as error:
            self.error = error
        return self.last - before

    def save(self) -> None:
        """Write the log's id and the number of dropped records to flash, if either has changed."""
        state = pack("<8s8sI", self.id, self.parent, self.dropped)
        state += pack("<I", crc32(state))
        if state != self._saved:
            try:
                files.replace(self._path("id"), state)
                self._saved = state
            except (OSError, MemoryError) as error:
                self.error = error

    def batch(self) -> tuple[int, int, int, memoryview]:
        """Return the next run of unacknowledged records as (first number, count, previous CRC, bytes).

        The bytes stay valid until the next call of `batch` or `acknowledge`.
        """
        first, count, chain, begin, stop = self.last + 1, 0, 0, 0, 0
        for segment in self.read(self.mark + 1):
            for seq, previous, _, start, end in segment:
                if self.mark < seq < first:
                    first, chain, begin = seq, previous, start
                if seq == first + count:
                    count, stop = count + 1, end
            if count:
                break
        if not count and self.mark < self.last:
            self._size = 0  # the end of the newest segment is damaged
        return first, count, chain, self.buffer[begin:stop]

    def acknowledge(self, mark: int, crc: int) -> None:
        """Handle a node's acknowledgement of the records up to number `mark`, and delete fully acknowledged segments.

        If no local record matches `mark` and `crc`, this log has diverged from what the node stored. The log then keeps
        its records and takes a new id.
        """
        if not self._agrees(mark, crc):
            self.id, self.parent, self.mark = os.urandom(8), self.id, 0
            self.save()
            return
        self.mark = mark
        try:
            # Keep the newest segment, because the record numbers and the CRC chain continue from it.
            while len(self._firsts) > 1 and self._firsts[1] <= mark + 1:
                self._drop_oldest()
        except OSError as error:
            self.error = error

    def read(self, seq: int) -> "Iterator[Iterator[tuple[int, int, int, int, int]]]":
        """Yield an iterator over the records of each segment, starting with the segment that contains record `seq`.

        Each segment is loaded into `buffer`, replacing the previous one.
        """
        for first, stop in zip(self._firsts, self._firsts[1:] + [self.last + 1]):
            if seq < stop:
                yield _scan(self._load(first), first, stop)

    def _agrees(self, mark: int, crc: int) -> bool:
        # `mark` is the last record number that the node has stored. If it precedes every intact record here, `crc`
        # cannot be checked. Accepting it is then harmless, because no record is discarded.
        older = True
        for segment in self.read(0):
            for seq, previous, own, _, _ in segment:
                if seq == mark:
                    return crc == own
                if seq > mark:
                    return crc == previous if seq == mark + 1 else older
                older = False
        return not mark

    def _write(self, payloads: list[bytes]) -> None:
        """Write as many payloads as fit into one segment."""
        size, seq, crc = self._size, self.last, self.crc
        # Start a new segment if the current one is full or ends in a torn write. MicroPython cannot truncate a file to
        # repair it.
        extend = 0 < size <= self.segment_bytes - 6 - len(payloads[0])
        if not extend or os.stat(self._path(self._firsts[-1]))[6] != size:
            extend, size = False, 4
        parts: list[bytes] = []
        for payload in payloads:
            if parts and size + 6 + len(payload) > self.segment_bytes:
                break
            seq += 1
            crc = _chain(crc, seq, payload)
            size += 6 + len(payload)
            parts.append(pack("<HI", len(payload), crc) + payload)
        if extend:
            files.write(self._path(self._firsts[-1]), "ab", *parts)
        else:
            if len(self._firsts) >= self.segments:
                raise OSError(28)  # ENOSPC: the log has reached its maximum number of segments
            # Stop appending to the old segment before the write below, which may create the new segment even if it
            # fails.
            self._size = 0
            files.replace(self._path(self.last + 1), pack("<I", self.crc), *parts)
            self._firsts.append(self.last + 1)
        self._size, self.last, self.crc = size, seq, crc

    def _load(self, name: int | str) -> memoryview:
        """Read a file into `buffer`. An unreadable file is treated as empty, so that it cannot block the log."""
        try:
            return memoryview(files.retry(files.read, self._path(name), self.buffer))
        except OSError as error:
            self.error = error
            return self.buffer[:0]

    def _drop_oldest(self) -> None:
        os.remove(self._path(self._firsts.pop(0)))

    def _path(self, name: int | str) -> str:
        return self.path + "/" + str(name)
