"""Tracks how much of each device log has been stored, and determines which records of a batch are new."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import msgspec

from shoal.features.devices.wire import Batch, Record

LOGS_MAX: Final = 16
"""How many event logs are tracked per microcontroller. The log that has been inactive the longest is evicted first."""
CONFLICT_PAUSE_MS: Final = 3_600_000


class HighWaterMark(msgspec.Struct, frozen=True, array_like=True):
    """A device log's high-water mark: the sequence number (`hwm`) and CRC of the last record stored from it."""

    log: str
    hwm: int = 0
    crc: int = 0


class HighWaterMarks(msgspec.Struct, frozen=True, array_like=True):
    """The high-water marks of a device's logs, starting with the log that advanced most recently.

    `conflict_ms` is the time of the device's last `device.conflict` event.
    """

    logs: tuple[HighWaterMark, ...] = ()
    conflict_ms: int | None = None

    def of(self, log: str) -> HighWaterMark:
        """Return the high-water mark of the device's event log with the id `log`. An unknown log has a mark of 0."""
        return next((mark for mark in self.logs if mark.log == log), HighWaterMark(log))


class Notice(NamedTuple):
    """An event that the node itself adds to a device's stream, such as `device.gap` for missing records."""

    type: str
    data: dict[str, Any]


class Progress(NamedTuple):
    """The data to save for a device's batch: new records, notices such as `device.gap`, and high-water marks."""

    records: list[Record]
    notices: list[Notice]
    marks: HighWaterMarks


def contradicts(batch: Batch, mark: HighWaterMark) -> bool:
    """Return whether the batch has a different CRC for the last stored record."""
    return _crcs(batch).get(mark.hwm, mark.crc) != mark.crc


def _crcs(batch: Batch) -> dict[int, int]:
    return {batch.first - 1: batch.previous_crc} | {record.seq: record.crc for record in batch.records}


def _continued(marks: HighWaterMarks, batch: Batch) -> int:
    """Return the number of the last record already stored from the device log that `batch` belongs to.

    Returns 0 for an unknown log. Logs are matched by CRC, because the device may have lost the log's id. If several
    logs match, the highest record number is returned.
    """
    crcs = _crcs(batch)
    return max((mark.hwm for mark in marks.logs if crcs.get(mark.hwm) == mark.crc), default=0)


def advance(
    marks: HighWaterMarks, log: str, parent: str | None, batch: Batch, now_ms: int
) -> Progress | None:
    """Compare a device's batch with the records already received, and return what to store.

    The result has the new records, notices such as `device.gap`, and the updated high-water marks. It is None if no
    record is new, or if the batch `contradicts` the stored records.

    A device whose flash no longer fits the stored records takes a new log id, and names the former one as `parent`.
    """
    mark = marks.of(log)
    records = [record for record in batch.records if record.seq > mark.hwm]
    if not records or contradicts(batch, mark):
        return None
    notices = []
    covered = mark.hwm
    conflict_ms = marks.conflict_ms
    if parent is not None and not mark.hwm:
        covered = marks.of(parent).hwm or _continued(marks, batch)
        facts = {"log": log, "parent": parent, "parent_hwm": covered, "first": batch.first}
        notices.append(Notice("device.diverged", facts))
    if batch.first > covered + 1:
        notices.append(Notice("device.gap", {"log": log, "first": covered + 1, "last": batch.first - 1}))
    # One device never returns to a former log. If an older log advances, two devices probably share a name and a key.
    alternates = mark in marks.logs[1:]
    if alternates and (conflict_ms is None or abs(now_ms - conflict_ms) >= CONFLICT_PAUSE_MS):
        conflict_ms = now_ms
        notices.append(Notice("device.conflict", {"logs": [log, marks.logs[0].log]}))
    logs = (
        HighWaterMark(log, records[-1].seq, records[-1].crc),
        *(each for each in marks.logs if each != mark),
    )
    return Progress(records, notices, HighWaterMarks(logs[:LOGS_MAX], conflict_ms))
