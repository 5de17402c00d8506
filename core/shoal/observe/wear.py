"""Measures how much a node writes to its disk, from which the lifetime of a memory card can be estimated."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

import msgspec

from shoal.observe.metrics import bytes_written

WARM_UP_S: Final = 10
"""Disk writes in a node's first seconds are left out of `bytes_per_day`, because they include one-off set-up."""
SAMPLE_S: Final = 60
"""`bytes_per_day` is estimated only after disk writes have been measured for at least this long."""
_DAY_S: Final = 86_400


class Wear(msgspec.Struct, frozen=True):
    """The node's disk writes in the `seconds` since it started.

    The node wrote `written_bytes` to disk in order to store `payload_bytes` of events. `amplification` is the ratio of
    the two. `bytes_per_day` excludes the writes during startup. It is null until the node has run for a little over a
    minute.

    `written_bytes`, `amplification` and `bytes_per_day` are null if the kernel does not count written bytes.
    """

    seconds: int
    written_bytes: int | None
    payload_bytes: int
    amplification: float | None
    bytes_per_day: int | None


class WearMeter:
    """Measures the bytes written to disk since this meter was created.

    The callback `written` returns the total number of bytes that the process has written.
    """

    def __init__(
        self, written: Callable[[], int | None] = bytes_written, now_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._written = written
        self._now_s = now_s
        self._started_s = now_s()
        self._started_bytes = written() or 0
        self._warm_s: float | None = None
        self._warm_bytes = 0

    def end_warm_up(self) -> None:
        """End the warm-up period. Only bytes written from now on count towards `bytes_per_day`."""
        self._warm_s = self._now_s()
        self._warm_bytes = self._written() or 0

    def read(self, payload_bytes: int) -> Wear:
        """Return the disk writes measured so far. `payload_bytes` is the total size of the events appended."""
        seconds = int(self._now_s() - self._started_s)
        total = self._written()
        if total is None:
            return Wear(seconds, None, payload_bytes, None, None)
        written = total - self._started_bytes
        amplification = round(written / payload_bytes, 2) if payload_bytes else None
        return Wear(seconds, written, payload_bytes, amplification, self._per_day(total))

    def _per_day(self, total: int) -> int | None:
        sample_s = 0 if self._warm_s is None else self._now_s() - self._warm_s
        return round((total - self._warm_bytes) * _DAY_S / sample_s) if sample_s >= SAMPLE_S else None
