"""Compacts the database files that shoal's first release created, which cannot shrink in place.

When a file is largely free space, all databases are copied to new files that can shrink. Appends continue meanwhile.
The copy catches up by replaying the journal (the Raft log), and then replaces the old files atomically (see `install`).
"""

# The copy is built in the directory of the next generation of databases. A Raft snapshot from the leader is received
# and *installed* through that same directory. So the two exclude each other, and this class, which has the lock, also
# clears away an unfinished snapshot.

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from functools import partial

from shoal.base.findings import Finding
from shoal.base.jobs import Job
from shoal.storage.disk.files import Files
from shoal.storage.disk.free_space import FreeSpace
from shoal.storage.disk.generation import DataLayout, next_generation
from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.engine.engine import Engine
from shoal.storage.engine.readers import StoreReaders
from shoal.storage.engine.writer import Writer, needs_more_commits
from shoal.storage.journal.journal import Journal
from shoal.storage.tables.database import Database
from shoal.storage.transfer.install import empty
from shoal.storage.transfer.live_copy import Copy, CopyStopped

LEAST_BYTES = 1024 * 1024
"""A database file triggers compaction only if it contains at least this many unused bytes."""
FREE_SHARE = 4
"""A file triggers compaction only if at least 1 / FREE_SHARE of its size is free space."""
RETRY_S = 60.0
"""The delay before a failed compaction is retried."""

_log = logging.getLogger("shoal.node")


class Compaction(Job):
    """Compacts one node's databases when needed. Hold `files_lock` to keep the files from being replaced."""

    def __init__(
        self,
        files: Files,
        layout: DataLayout,
        engine: Engine,
        journal: Journal,
        writer: Writer,
        readers: dict[str, StoreReaders],
        free_space: FreeSpace,
        *,
        files_lock: asyncio.Lock,
        make_worker: Callable[[], Worker],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._files = files
        self._layout = layout
        self._engine = engine
        self._writer = writer
        self._readers = readers
        self._free_space = free_space
        self._files_lock = files_lock
        self._make_worker = make_worker
        self._failed = failed
        self._stopping = self._stopped_for_install = False
        self._make_copy = partial(Copy, files, layout, engine, journal, stopping=lambda: self._stopping)
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._retry_timer: asyncio.TimerHandle | None = None
        self._postponed = ""
        self._next_generation = threading.Lock()
        """Guards the next generation's directory. An install keeps it for good, because the node then reopens."""

    def committed(self) -> None:
        """Start a compaction if a database file contains enough unused space. Called after each SQLite commit."""
        if self._task is not None or self._retry_timer is not None or self._stopping or self._engine.damage:
            return
        stores = tuple(self._engine.stores.values())
        # Wait until the writer has finished its background work, such as removing deleted rows.
        if any(_is_worth_copying(store.db) for store in stores) and not needs_more_commits(self._engine):
            self._task = self._loop.create_task(self._run())

    async def findings(self, *, names: bool) -> list[Finding]:  # noqa: ARG002 - no stream is named
        if self._retry_timer is None:
            return []
        return [Finding("compaction", "info", self._postponed, "The node tries again every minute")]

    def stop_for_install(self) -> None:
        """Stop compacting, because a Raft snapshot is about to replace the databases. Blocks until stopped."""
        self._stopping = True
        if not self._stopped_for_install:
            self._next_generation.acquire()
            self._stopped_for_install = True

    def discard_unfinished(self) -> None:
        """Remove a Raft snapshot that an earlier process began to receive, unless it is in use. Blocks."""
        if self._next_generation.acquire(blocking=False):
            try:
                later = next_generation(self._engine.directory.name)
                for directory in (self._layout.directory(later), *self._layout.others(later)):
                    if directory.exists():
                        empty(self._files, directory)
                        self._files.sync_dir(directory)
            finally:
                self._next_generation.release()

    async def close(self) -> None:
        """Stop any compaction that is in progress, and wait for it to end."""
        self._stopping = True
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        if self._task is not None:
            await asyncio.wait({self._task})

    async def _run(self) -> None:
        worker = self._make_worker()
        try:
            async with self._files_lock:
                await self._copy(worker)
        except CopyStopped as reason:
            self._postponed = f"compaction is postponed, so deleted events still take up disk space: {reason}"
            _log.info("%s", self._postponed)
            if not self._stopping:
                self._retry_timer = self._loop.call_later(RETRY_S, self._try_again)
        except Exception as error:  # noqa: BLE001 - reported to the node, which stops
            self._failed(error)
        finally:
            self._task = None
            await asyncio.to_thread(worker.close)

    def _try_again(self) -> None:
        self._retry_timer = None
        self.committed()

    async def _copy(self, worker: Worker) -> None:
        if not self._next_generation.acquire(blocking=False):
            return
        copy = self._make_copy(appends_need_bytes=self._free_space.appends_need_bytes)
        try:
            if self._free_space.full is not None:  # the copy of the databases needs the space
                await run_job(worker, self._free_space.release_reserve)
            await self._writer.commit_and(copy.begin)
            await run_job(worker, copy.make)
            await self._writer.commit_and(partial(copy.switch_over, self._readers))
            await run_job(worker, copy.remove_old)
            _log.info("the databases were compacted, and their files can now shrink")
        finally:
            await run_job(worker, copy.close)
            self._next_generation.release()


def _is_worth_copying(database: Database) -> bool:
    least = max(LEAST_BYTES, database.size_bytes // FREE_SHARE)
    return not database.can_shrink and database.free_bytes >= least
