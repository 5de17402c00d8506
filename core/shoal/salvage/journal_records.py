"""Reads every entry that a damaged journal still has, and says which entries are missing.

A record counts if its checksum is right, whatever lies before it. One segment is in memory at a time.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from shoal.accel.hash import xxh3_64
from shoal.raft.log import Configuration, Kind
from shoal.salvage.sources import BLOCK_BYTES, Opener, open_source, read_around_errors
from shoal.storage.backups.round_file import readable_records
from shoal.storage.journal.segment import (
    HEADER_BYTES,
    HEADER_LEAD,
    RECORD_HEAD,
    Record,
    SegmentError,
    SegmentHead,
    decode_head,
    live_entries,
    valid_records,
)
from shoal.storage.journal.segment_files import SUFFIX

_MOST_SEGMENT_BYTES: Final = 2**30 + HEADER_BYTES
"""No setting allows a larger segment."""


class _Segment(msgspec.Struct):
    """What can be read of one file. `ends_cleanly` says that nothing suggests a record after the last valid one."""

    head: SegmentHead | None
    records: list[Record]
    problems: list[str]
    ends_cleanly: bool


class _Run(msgspec.Struct):
    """Consecutive entries that are read from one file."""

    path: Path
    indexes: range


class JournalRecords:
    """What is left of a journal.

    - `head` is the newest segment header that can be read. It has the node's identity.
    - `configuration` is the newest list of members that can be read.
    - `first_index` and `last_index` are the first and the last entry that the journal is known to have had.
    - `missing` has the entries between them that cannot be read.
    - `end_may_be_lost` says that there may have been entries after `last_index`. A write that a power cut tore looks
      the same. If it is false, the journal ends like an intact one, as does one that lost its last file or whose last
      block is outdated. Only a database that is ahead of the journal reveals those.
    - `problems` describes the damage.
    """

    def __init__(self, paths: list[Path], opener: Opener) -> None:
        self._opener = opener
        self._runs: list[_Run] = []
        self.head: SegmentHead | None = None
        self.configuration = Configuration()
        self.first_index = 0
        self.last_index = 0
        self.end_may_be_lost = True
        self.problems: list[str] = [] if paths else ["the journal has no segments"]
        checksum = None
        sequence = None
        for path in paths:
            if sequence is not None and int(path.stem) != sequence + 1:
                self.problems.append(f"the segment before {path.name} is missing")
            segment = _read_segment(path, opener)
            self.problems += [f"{path.name}: {problem}" for problem in segment.problems]
            if segment.head is not None:
                # A header's `chain` repeats the checksum of the record before it. If they match, the segment `follows`
                # the previous one with no record lost in between.
                self._begin_segment(segment.head, follows=segment.head.chain == checksum)
            self._add(path, segment.records)
            self.end_may_be_lost = not segment.ends_cleanly
            checksum = segment.records[-1].checksum if segment.records else None
            sequence = int(path.stem)
        self.first_index = self.first_index or 1
        self.missing = self._gaps()
        self.problems += [f"entries {gap.start} to {gap.stop - 1} cannot be read" for gap in self.missing]
        self.last_from_rounds = 0
        """The last entry that was taken from a round of a backup, or 0 if none was."""

    def _gaps(self) -> list[range]:
        starts = [run.indexes.start for run in self._runs] + [self.last_index + 1]
        stops = [self.first_index] + [run.indexes.stop for run in self._runs]
        return [range(stop, start) for stop, start in zip(stops, starts, strict=True) if stop < start]

    def add_rounds(self, paths: list[Path], after: int) -> None:
        """Take the entries after `after` that the journal lacks from rounds, which omit tokens and secrets."""
        for path in paths:
            indexes = [each.index for each in self.records_in(path) if each.index > after]
            # Runs that end before this round cannot have its entries, so they are left out of the search.
            present = [r.indexes for r in self._runs if indexes and r.indexes.stop > indexes[0]]
            for index in indexes:
                if not any(index in each for each in present):
                    self._extend(path, index)
                    self.last_from_rounds = max(self.last_from_rounds, index)
        if self.last_from_rounds:
            self._runs.sort(key=lambda run: run.indexes.start)
            self.first_index = min(self.first_index, self._runs[0].indexes.start)
            self.last_index = max(self.last_index, self.last_from_rounds)
            self.missing = self._gaps()

    def records_in(self, path: Path) -> list[Record]:
        """Return the readable entries of a segment or a round."""
        if path.name.endswith(SUFFIX):
            return live_entries(_read_segment(path, self._opener).records)
        with open_source(path) as source:
            return list(readable_records(read_around_errors(source, 0, _MOST_SEGMENT_BYTES)[0]))

    def _extend(self, path: Path, index: int) -> None:
        last = self._runs[-1] if self._runs else None
        if last and last.path is path and last.indexes.stop == index:
            last.indexes = range(last.indexes.start, index + 1)
        else:
            self._runs.append(_Run(path, range(index, index + 1)))

    def entries(self, after: int = 0) -> Iterator[Record]:
        """Yield the readable entries after index `after` in order, without those that a later record replaced.

        A failing disk may lose more entries between two reads, so the caller must check that the indexes it needs come.
        """
        path = None
        records: list[Record] = []
        for run in self._runs:
            if run.indexes.stop > after + 1:
                if run.path != path:
                    path = run.path
                    records = self.records_in(run.path)
                yield from (each for each in records if each.index > after and each.index in run.indexes)

    def _begin_segment(self, head: SegmentHead, *, follows: bool) -> None:
        if follows and head.first_index != self.last_index + 1:
            # The indexes jump although no record is lost, so the log has restarted after a Raft snapshot. That snapshot
            # replaces the earlier entries, and those in between must not count as missing.
            self._runs = []
            self.first_index = 0
        self._forget_from(head.first_index)
        self.head = head
        self.configuration = head.configuration

    def _forget_from(self, index: int) -> None:
        """Make `index` the next entry of the log."""
        while self._runs and self._runs[-1].indexes.start >= index:
            self._runs.pop()
        if self._runs and self._runs[-1].indexes.stop > index:
            self._runs[-1].indexes = range(self._runs[-1].indexes.start, index)
        self.first_index = min(self.first_index or index, index)
        self.last_index = index - 1

    def _add(self, path: Path, records: list[Record]) -> None:
        for record in live_entries(records):
            # A new leader may have written this index again, which replaces the earlier entries from there on.
            self._forget_from(record.index)
            self.last_index = record.index
            self._extend(path, record.index)
            if record.kind is Kind.CONFIGURATION:
                self.configuration = msgspec.msgpack.decode(record.payload, type=Configuration)


def read_journal(directory: Path, *, opener: Opener = open_source) -> JournalRecords:
    """Survey the journal in `directory`, which may be missing."""
    paths = sorted(path for path in directory.glob("*" + SUFFIX) if path.stem.isdecimal())
    return JournalRecords(paths, opener)


def _read_segment(path: Path, opener: Opener) -> _Segment:
    with opener(path) as source:
        data, errors = read_around_errors(source, 0, _MOST_SEGMENT_BYTES)
    problems = [f"{len(errors)} blocks give read errors"] if errors else []
    try:
        head, salt = decode_head(data[:HEADER_BYTES])
        salts = [salt]
    except SegmentError as error:
        head, salts = None, _possible_salts(data)
        problems.append(str(error))
    # The header's checksum salts those of the records. Take the first salt with which any record is valid.
    records = next(filter(None, (list(valid_records(data, HEADER_BYTES, salt)) for salt in salts)), [])
    end = HEADER_BYTES
    chain = 0
    for record in records:
        # Field 5 of a record's head repeats the checksum of the record before it.
        if record.offset != end or chain not in (0, RECORD_HEAD.unpack_from(data, end)[5]):
            problems.append(f"the records before byte {record.offset} are damaged")
        end = record.end
        chain = record.checksum
    last = records[-1] if records else None
    if problems:
        # A block that was written to the wrong place has valid records, which must not seem to replace later entries.
        unique = {record.checksum: record for record in records}.values()
        # `synced_to` is the offset at which a record's batch began, so it gives the order of the writes.
        records = sorted(unique, key=lambda record: (record.synced_to, record.term, record.index))
    # A misplaced record may have overwritten the real end. The file's last record is misplaced if it was not written
    # last, or if it lies before the beginning of its own batch.
    displaced = last is not None and (last is not records[-1] or last.synced_to > last.offset)
    # The unused part of a segment is all zeros, so any other byte after the last valid record is damage.
    has_debris = data.count(0, end) < len(data) - end
    if has_debris:
        problems.append(f"the record at byte {end} is incomplete or damaged")
    short = len(data) < head.size if head else len(data) % BLOCK_BYTES != 0
    if short:
        problems.append("the file is shorter than when it was created")
    # A record would begin directly after the last one, so the zeros there prove the end if they can be trusted. They
    # cannot if they fill a block, which may have been wiped.
    proven = (
        end % BLOCK_BYTES != 0 and end < len(data) and not any(at <= end < at + BLOCK_BYTES for at in errors)
    )
    return _Segment(head, records, problems, proven and not (has_debris or short or displaced))


def _possible_salts(data: bytes) -> list[int]:
    """Return the values that the checksum of a damaged header may have had.

    The header stores it, the header's content yields it, and the first record repeats it.
    """
    block = data[: HEADER_BYTES + RECORD_HEAD.size].ljust(HEADER_BYTES + RECORD_HEAD.size, b"\0")
    *_, length, stored = HEADER_LEAD.unpack_from(block)
    computed = xxh3_64(block[HEADER_LEAD.size : HEADER_LEAD.size + length])
    return list(dict.fromkeys([RECORD_HEAD.unpack_from(block, HEADER_BYTES)[5], stored, computed]))
