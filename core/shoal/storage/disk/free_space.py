"""Free disk space: detects a full disk, maintains the reserve, and refuses appends while there is no reserve."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path

from shoal.errors import DiskFull
from shoal.storage.disk.reserve import Reserve
from shoal.storage.disk.workers import Worker

RETRY_S = 2.0
"""The interval between checks of a full disk."""

_log = logging.getLogger(__name__)


class FreeSpace:
    """Monitors one node's disk. `refuse` is called with the reason to refuse appends, or None when they resume.

    Without the reserve, SQLite could hit a full disk when there is no space left to release. If no reserve is
    configured, appends resume once `needed_bytes`, the size of a journal segment, are free.
    """

    def __init__(
        self,
        reserve: Reserve,
        data_dir: Path,
        worker: Worker,
        *,
        wanted_bytes: int,
        needed_bytes: int,
        refuse: Callable[[DiskFull | None], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._reserve = reserve
        self._worker = worker
        self._wanted_bytes = wanted_bytes
        self._needed_bytes = needed_bytes
        self._refuse = refuse
        self._failed = failed
        self._loop = asyncio.get_running_loop()
        self._closed = False
        self._timer: asyncio.TimerHandle | None = None
        self.full: DiskFull | None = None
        """The reason why appends are refused, or None while they are accepted."""
        wanted = wanted_bytes * 3 // 2 or needed_bytes
        self._why = DiskFull(
            f"the disk is full: once {wanted:,} bytes are free at {data_dir}, appends resume automatically"
        )

    @property
    def appends_need_bytes(self) -> int:
        """The free space that appends need in addition to the reserve. It is 0 while appends are refused."""
        return 0 if self.full is not None else self._wanted_bytes // 2 + 2 * self._needed_bytes

    def keep(self) -> None:
        """Schedule allocating the reserve. If that fails, appends are refused until it succeeds."""
        self._timer = None
        self._worker.submit(self._hold, self._on_reserve)

    def give(self) -> None:
        """Release the reserve for an operation that frees space, on any thread. Appends wait until it is restored."""
        self._reserve.release()
        self._loop.call_soon_threadsafe(self.none)

    def none(self) -> None:
        """Refuse appends because the disk is full, and schedule the next check."""
        if self._closed:
            return
        if self.full is None:
            self.full = self._why
            self._refuse(self.full)
            _log.warning("%s; until then they are refused, but reads and deletes still work", self.full)
        if self._timer is None:
            self._timer = self._loop.call_later(RETRY_S, self.keep)

    def close(self) -> None:
        """Stop retrying."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _hold(self) -> bool:
        if self._wanted_bytes:
            return self._reserve.hold()
        return self.full is None or self._reserve.free_bytes >= self._needed_bytes

    def _on_reserve(self, held: object) -> None:
        if isinstance(held, BaseException):
            self._failed(held)
        elif not held:
            self.none()
        elif self.full is not None:
            self.full = None
            self._refuse(None)
            _log.info("the disk has free space again: appends resume")
