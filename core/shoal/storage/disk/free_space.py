"""Monitors free disk space, and refuses appends while the disk is full.

The node keeps a reserve: a preallocated file that it deletes when it needs space. The disk counts as full while the
reserve cannot be allocated, or while the journal has no room for its next segment.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterable
from pathlib import Path

import apsw

from shoal.errors import DiskFull
from shoal.storage.disk.files import NO_SPACE, Files, preallocate
from shoal.storage.disk.workers import Worker
from shoal.system.node_files import RESERVE_FILE

RETRY_S = 2.0
"""How often to check for free space while the disk is full."""

_log = logging.getLogger(__name__)


class FreeSpace:
    """Monitors the free space on one node's disk.

    `refuse` is called with a DiskFull error when appends must stop, and with None when they may resume. Appends resume
    once the node can allocate its file of reserved disk space (see `Reserve`). If no such file is configured, they
    resume once `segment_bytes` are free.
    """

    def __init__(
        self,
        reserve: Reserve,
        data_dir: Path,
        worker: Worker,
        *,
        reserve_bytes: int,
        segment_bytes: int,
        refuse: Callable[[DiskFull | None], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._reserve = reserve
        self._worker = worker
        self._reserve_bytes = reserve_bytes
        self._segment_bytes = segment_bytes
        self._refuse = refuse
        self._failed = failed
        self._loop = asyncio.get_running_loop()
        self._closed = False
        self._journal_has_room: Callable[[], bool] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self.full: DiskFull | None = None
        """The reason why appends are refused, or None while they are accepted."""
        # Half as much as the reserve must stay free beside it (see `Reserve.floor_bytes`).
        wanted = reserve_bytes * 3 // 2 or segment_bytes
        self._why = DiskFull(
            f"the disk is full: once {wanted:,} bytes are free at {data_dir}, appends resume automatically"
        )

    @property
    def missing_reserve_bytes(self) -> int:
        """The free space that the reserve will take once it is allocated again. Never read this on the event loop."""
        return 0 if self._reserve.held else self._reserve_bytes

    def keep(self) -> None:
        """Reserve disk space by allocating a file in the background.

        On failure, refuse appends until a retry succeeds.
        """
        self._timer = None
        self._worker.submit(self._hold, self._on_reserve)

    def release_reserve(self) -> None:
        """Delete the reserve file to make space for an operation that frees space.

        Blocks, so never call it on the event loop. Appends are refused until the reserve is allocated again.
        """
        self._reserve.release()
        self._loop.call_soon_threadsafe(self.mark_full)

    def journal_is_full(self, has_room: Callable[[], bool]) -> None:
        """Refuse appends until the journal `has_room` for its next segment. Safe to call from any thread."""
        self._journal_has_room = has_room
        self._loop.call_soon_threadsafe(self.mark_full)

    def mark_full(self) -> None:
        """Refuse appends because the disk is full, and schedule the next check."""
        if self._closed:
            return
        if self.full is None:
            self.full = self._why
            self._refuse(self.full)
            _log.warning("%s; until then appends are refused, but reads and deletes still work", self.full)
        if self._timer is None:
            self._timer = self._loop.call_later(RETRY_S, self.keep)

    def close(self) -> None:
        """Stop the periodic attempts to allocate the reserve file."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _hold(self) -> bool:
        """Try to allocate the reserve, and return whether there is room for appends. Runs on the worker."""
        reserve = self._reserve
        if not self._reserve_bytes:
            return self.full is None or reserve.free_bytes >= self._segment_bytes
        # If the journal had no room for a segment, the disk is full until one fits, even though the reserve exists. If
        # the reserve is gone, it was released so that the journal could begin that segment and record a removal. Then
        # it only remains to allocate the reserve again.
        if self._journal_has_room and reserve.held and not self._journal_has_room():
            return False
        self._journal_has_room = None
        return reserve.hold()

    def _on_reserve(self, held: object) -> None:
        if isinstance(held, BaseException):
            self._failed(held)
        elif not held:
            self.mark_full()
        elif self.full is not None:
            self.full = None
            self._refuse(None)
            _log.info("the disk has free space again: appends resume")


class Reserve:
    """A preallocated file of `size` bytes, deleted when the disk is full so that cleanup can run. Thread-safe."""

    def __init__(self, files: Files, data_dir: Path, size: int) -> None:
        self._files = files
        self._directory = data_dir
        self._path = data_dir / RESERVE_FILE
        self._size = size
        self._lock = threading.Lock()
        self.reusable_bytes = 0
        """The free space inside the database files, which SQLite reuses before the files grow."""

    @property
    def floor_bytes(self) -> int:
        """The disk space to keep free, so that the databases can grow.

        It is half the size of the emergency reserve file, minus the free space inside the databases (`reusable_bytes`).
        """
        return max(0, self._size // 2 - self.reusable_bytes)

    @property
    def held(self) -> bool:
        """Whether the reserve file exists."""
        return RESERVE_FILE in self._files.names(self._directory)

    @property
    def free_bytes(self) -> int:
        """The free space on the disk that holds the reserve file."""
        return self._files.free_bytes(self._directory)

    def hold(self) -> bool:
        """Allocate the file that reserves disk space, and return whether the file now exists.

        The file is not allocated if that would leave less than `floor_bytes` free.
        """
        with self._lock:
            # Replace a file that is too short. A power cut may have interrupted its allocation, or the configured size
            # may have been raised.
            if self.held and self._files.size(self._path) < self._size:
                self._files.unlink(self._path)
            if self._size == 0 or self.held:
                return self.held
            return self.free_bytes >= self._size + self.floor_bytes and preallocate(
                self._files, self._path, self._size
            )

    def release(self) -> None:
        """Delete the reserve file to free its space."""
        with self._lock:
            if self.held:
                self._files.unlink(self._path)


def is_disk_full(error: BaseException, connections: Iterable[apsw.Connection] = ()) -> bool:
    """Whether the error was caused by a full disk or an exhausted quota.

    SQLite reports an exhausted quota as an ordinary I/O error, so the errno of each of `connections` is checked.
    """
    if isinstance(error, apsw.IOError):
        if getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_SHMSIZE:  # the WAL index could not grow
            return True
        return any(connection.system_errno in NO_SPACE for connection in connections)
    return isinstance(error, apsw.FullError | DiskFull) or (
        isinstance(error, OSError) and error.errno in NO_SPACE
    )
