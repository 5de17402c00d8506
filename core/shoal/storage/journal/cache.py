"""Uses the local journal as a cache of a log that is stored durably elsewhere (in JetStream).

Appends are acknowledged without waiting for this journal. Committed entries are written to it in batches, always before
their effects are committed to SQLite. Recovery therefore works as on a standalone node.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from shoal.errors import DiskFull
from shoal.raft.log import Kind
from shoal.raft.messages import Entry
from shoal.storage.disk.workers import Worker
from shoal.storage.journal.journal import Journal, NewRecord

DELAY_S: Final = 0.2
"""How long log entries are buffered, so that they reach the journal in one write."""


class JournalCache:
    """Writes committed JetStream entries to the local journal in the background. Calls `failed` if a write fails."""

    def __init__(
        self,
        journal: Journal,
        worker: Worker,
        *,
        release_reserve: Callable[[], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._journal = journal
        self._worker = worker
        self._release_reserve = release_reserve
        self._failed = failed
        self._loop = asyncio.get_running_loop()
        self._unwritten: deque[Entry] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self._lock = threading.Lock()
        self._error: BaseException | None = None

    def add(self, entries: Sequence[Entry]) -> None:
        """Queue the next committed entries. Call this before they are applied."""
        self._unwritten.extend(entries)
        for entry in entries:
            self._journal.notice(Kind(entry.kind), entry.index, entry.data)
        if self._timer is None:
            self._timer = self._loop.call_later(DELAY_S, self._submit)

    def close(self) -> None:
        """Queue the final write to the local journal.

        Call this even if the node has failed. If NATS has lost its log, the journal may hold the only copy.
        """
        if self._timer is not None:
            self._timer.cancel()
            self._submit()

    def _submit(self) -> None:
        self._timer = None
        self._worker.submit(self.write, self._written)

    def _written(self, outcome: object) -> None:
        if isinstance(outcome, BaseException):
            self._failed(outcome)

    def write(self) -> None:
        """Make all queued entries durable. Blocks, and is safe to call from any thread. Raises DiskFull, OSError."""
        with self._lock:
            # Once a write or sync has failed, refuse all further writes, because they could leave a gap in the journal.
            if self._error is not None:
                raise self._error
            entries = [self._unwritten.popleft() for _ in range(len(self._unwritten))]
            try:
                self._write(entries)
            except BaseException as error:
                self._error = error
                raise

    def end_segment(self) -> int:
        """Write the queued entries, if any, and then call `Journal.end_segment`. Blocks."""
        self.write()
        with self._lock:
            return self._journal.end_segment()

    def _write(self, entries: Sequence[Entry]) -> None:
        """Write `entries` in batches that each fit one journal segment, so that no segment outgrows its size."""
        batch: list[NewRecord] = []
        size = 0
        for entry in entries:
            if batch and not self._journal.fits(size + len(entry.data), len(batch) + 1):
                self._append(batch)
                batch = []
                size = 0
            batch.append((Kind(entry.kind), entry.index, entry.term, entry.data))
            size += len(entry.data)
        if batch:
            self._append(batch)

    def _append(self, records: Sequence[NewRecord]) -> None:
        try:
            self._journal.append_records(records)
        except DiskFull:
            # The entry is already committed, so it must be stored even on a full disk. Free the disk space kept in
            # reserve. From then on, the node refuses new appends.
            self._release_reserve()
            try:
                self._journal.append_records(records, use_reserve=True)
            except DiskFull as error:
                raise DiskFull(
                    "the disk is full, and the emergency space is used up: free some space, then start again"
                ) from error
