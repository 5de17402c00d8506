"""How far the logs of a device are stored, and what a batch adds to that."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import msgspec

from shoal.devices.wire import Batch, Record

LOGS_MAX: Final = 16
"""How many logs of a device are remembered. The one that was silent for longest is forgotten first."""
CONFLICT_PAUSE_MS: Final = 3_600_000


class Mark(msgspec.Struct, frozen=True, array_like=True):
    """The number (high-water mark) and the CRC of the last record of a log that is stored."""

    log: str
    hwm: int = 0
    crc: int = 0


class Marks(msgspec.Struct, frozen=True, array_like=True):
    """The marks of a device, most recently moved first, and when a conflict was last reported."""

    logs: tuple[Mark, ...] = ()
    conflict_ms: int | None = None

    def of(self, log: str) -> Mark:
        """The mark of a log; it is at 0 for an unknown one."""
        return next((mark for mark in self.logs if mark.log == log), Mark(log))


class Notice(NamedTuple):
    """An event that the node adds to the stream of a device."""

    type: str
    data: dict[str, Any]


class Progress(NamedTuple):
    """The records after the mark, what to report about them, and the marks when they are stored."""

    records: list[Record]
    notices: list[Notice]
    marks: Marks


def contradicts(batch: Batch, mark: Mark) -> bool:
    """Whether the batch shows that the device has other records up to the mark than those that are stored."""
    return _crcs(batch).get(mark.hwm, mark.crc) != mark.crc


def _crcs(batch: Batch) -> dict[int, int]:
    return {batch.first - 1: batch.previous_crc} | {record.seq: record.crc for record in batch.records}


def _continued(marks: Marks, batch: Batch) -> int:
    """The highest mark whose CRC occurs in the batch. This identifies the parent of a log that has lost its id."""
    crcs = _crcs(batch)
    return max((mark.hwm for mark in marks.logs if crcs.get(mark.hwm) == mark.crc), default=0)


def advance(marks: Marks, log: str, parent: str | None, batch: Batch, now_ms: int) -> Progress | None:
    """What a batch adds; None if it has nothing new or contradicts the mark."""
    mark = marks.of(log)
    records = [record for record in batch.records if record.seq > mark.hwm]
    if not records or contradicts(batch, mark):
        return None
    notices, covered, conflict_ms = [], mark.hwm, marks.conflict_ms
    if parent is not None and not mark.hwm:
        covered = marks.of(parent).hwm or _continued(marks, batch)
        facts = {"log": log, "parent": parent, "parent_hwm": covered, "first": batch.first}
        notices.append(Notice("device.diverged", facts))
    if batch.first > covered + 1:
        notices.append(Notice("device.gap", {"log": log, "first": covered + 1, "last": batch.first - 1}))
    takes_turns = mark in marks.logs[1:]
    if takes_turns and (conflict_ms is None or abs(now_ms - conflict_ms) >= CONFLICT_PAUSE_MS):
        conflict_ms = now_ms
        notices.append(Notice("device.conflict", {"logs": [log, marks.logs[0].log]}))
    logs = (Mark(log, records[-1].seq, records[-1].crc), *(each for each in marks.logs if each != mark))
    return Progress(records, notices, Marks(logs[:LOGS_MAX], conflict_ms))
