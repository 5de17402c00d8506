"""The writer's queue, which applies log entries to SQLite in the background and commits when due.

The writer also vacuums, which returns disk space to the file system in small steps:

- The rows of deleted events are removed after a wait (`shoal.storage.engine.reclaim`).
- The freed pages are released later (`Database.release_free_pages`).
- The WALs are truncated after a period without appends.
"""

# The vacuum alternates between the two threads. On the writer thread, `_continue_vacuum` looks for work after each
# commit, and asks the event loop to set a timer. That timer queues `_step`, which removes some rows or commits, and
# ends in `_continue_vacuum` again. A commit is itself a step, because `Engine.commit` also removes rows, releases pages
# and extends indexes.
#
# Deleted rows *wait* because streams share pages: removing the rows of many streams together writes each page only
# once. Their removal is called *reclaiming*. Only `sound_stores`, which have no known damage, are vacuumed, because
# following a wrong pointer could destroy what can still be salvaged.

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

import apsw

from shoal import telemetry
from shoal.errors import DatabaseCorrupt, DiskFull, ShuttingDown
from shoal.model.machine.machine import StreamCut, StreamDeleted
from shoal.model.machine.roll_ups import RollUpsChanged
from shoal.raft.log import level_at
from shoal.storage.disk.free_space import is_disk_full
from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.engine.damage import Damage, is_corrupt
from shoal.storage.engine.engine import Engine, Report
from shoal.storage.engine.store_db import RECLAIM_ROWS
from shoal.storage.journal.journal import Journal
from shoal.store.common.ports import ApplyEntry

T = TypeVar("T")

BACKLOG_LOW = 2_000
"""`resumed` is called when the backlog falls to this many rows."""
ROW_BYTES = 1024
STEP_PAUSE_S = 0.05
"""The pause between vacuum steps, which remove deleted rows or release their space."""
BUSY_FACTOR = 6
"""The factor by which the pause between vacuum steps grows while new entries arrive.

Vacuum slows down then because it competes with the journal for the disk.
"""
STEPS_PER_COMMIT = 8
"""How many steps that remove rows share a commit. Each commit writes some index pages of every stream again."""
QUIET_S = 30.0
"""The WALs are truncated when no entry has been applied for this long. Otherwise they would never shrink."""


class Writer:
    """Owns the writer thread's queue. Implements `shoal.store.common.ports.Applier`.

    The callbacks run on the event loop:

    - `committed` receives a report after each commit.
    - `resumed` is called when a large backlog has drained.
    - `failed` is called after a fatal database error.
    - `full` is called when the disk has filled up and the preallocated reserve file was deleted to make space.
    - `damaged` is called when a write has met damage.

    `repairs_itself` runs on the writer thread. If true, damage stops the node, whose next start replaces the databases.
    """

    def __init__(
        self,
        engine: Engine,
        journal: Journal,
        worker: Worker,
        *,
        commit_interval_ms: int,
        now_ms: Callable[[], int],
        committed: Callable[[Report], None],
        resumed: Callable[[], None],
        failed: Callable[[BaseException], None],
        full: Callable[[], None],
        release_reserve: Callable[[], None],
        damaged: Callable[[Damage], None],
        repairs_itself: Callable[[], bool],
    ) -> None:
        self._engine = engine
        self._journal = journal
        self._worker = worker
        self._loop = asyncio.get_running_loop()
        self._commit_interval_ms = commit_interval_ms
        self._now_ms = now_ms
        self._committed = committed
        self._resumed = resumed
        self._failed = failed
        self._full = full
        self._release_reserve = release_reserve
        self._damaged = damaged
        self._repairs_itself = repairs_itself
        self._taken = 0
        """Counts the queued rows. Only the event loop changes it, and only the writer thread changes `_done`."""
        # This is the last log entry that `apply` has queued.
        self._last_index = 0
        self._vacuumed_index = 0
        """What `_last_index` was when the vacuum last planned a step. A difference shows that entries are arriving."""
        self._done = 0
        # Only the event loop touches the timers. `_timer` commits at the end of the commit interval, `_vacuum_timer`
        # starts the next step or the truncation of the WALs, and `_wait_timer` ends the wait of deleted rows.
        self._timer: asyncio.TimerHandle | None = None
        self._vacuum_timer: asyncio.TimerHandle | None = None
        self._wait_timer: asyncio.TimerHandle | None = None
        self._steps = 0
        self._disk_is_full = False
        # This is the error from which `_guarded` could not recover. Once it is set, nothing more is written.
        self._broken: BaseException | None = None
        self._stopped = False
        worker.submit(self._continue_vacuum)  # resume any vacuum that a restart interrupted

    @property
    def backlog(self) -> int:
        """The number of rows waiting to be written to SQLite. A large row counts as several, as it uses more memory."""
        return self._taken - self._done

    def apply(self, entries: Sequence[ApplyEntry]) -> None:
        """Queue `entries` for the writer thread, and start the commit timer."""
        rows = sum(map(_rows_of, entries))
        self._taken += rows
        self._last_index = entries[-1].index
        if self._timer is None:
            self._timer = self._loop.call_later(self._commit_interval_ms / 1_000, self.commit)
        self._worker.submit(partial(self._apply, entries, rows))

    def commit(self) -> None:
        """Queue a commit on the writer thread."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self._stopped:
            self._worker.submit(self._commit)

    def set_disk_full(self, *, full: bool) -> None:
        """While the disk is full, the rows of deleted events do not wait, and each step is committed."""
        self._disk_is_full = full
        if full:
            self._check_waiting_rows()

    def make_durable(self, done: Callable[[Report], None]) -> None:
        """Queue an SQLite commit and a WAL checkpoint, so that the journal can be truncated."""
        self._worker.submit(partial(self._make_durable, done))

    async def checkpoint(self) -> Report:
        """Like `make_durable`, but wait for the report. Raises ShuttingDown after a database failure."""
        return await run_job(self._worker, self._checkpoint)

    async def commit_and(self, job: Callable[[], T]) -> T:
        """Commit, then run `job` on the writer thread before anything else is applied. Raises what `job` raises."""
        return await run_job(self._worker, lambda: self._commit_and(job))

    async def run(self, job: Callable[[], T]) -> T:
        """Run `job` on the writer thread, after the entries that are queued. Raises what `job` raises."""
        return await run_job(self._worker, partial(self._unless_broken, job))

    async def reclaim_now(self, pending_bytes: int) -> None:
        """Remove the rows of deleted events without a wait or a pause. Also commit if `pending_bytes` are pending."""
        engine = self._engine

        def has_work() -> bool:
            for store in engine.sound_stores:
                store.reclaimer.stop_waiting()
            return is_reclaiming(engine) or engine.bytes_pending >= pending_bytes

        more = await self.run(has_work)
        while more:
            more = await self.commit_and(partial(is_reclaiming, engine))

    async def raise_file_level(self, level: int) -> None:
        """Durably record in the database files that opening them needs feature level `level`.

        Raises DiskFull, DatabaseCorrupt, or ShuttingDown after a database failure.
        """
        await run_job(self._worker, partial(self._raise_file_level, level))

    def submit(self, job: Callable[[], object], done: Callable[[Any], None]) -> None:
        """Run a read on the writer thread, which also sees applied entries not yet committed to SQLite."""
        self._worker.submit(partial(self._read, job), done)

    def stop(self) -> None:
        """Cancel the timers, so that no further commit is scheduled."""
        self._stopped = True
        for timer in (self._timer, self._vacuum_timer, self._wait_timer):
            if timer is not None:
                timer.cancel()
        self._timer = self._vacuum_timer = self._wait_timer = None

    # -- on the writer's thread ------------------------------------------------------------------

    def _apply(self, entries: Sequence[ApplyEntry], rows: int) -> None:
        if self._broken is not None:
            return
        before = self.backlog
        self._guarded(lambda: self._engine.apply(entries), entries[-1].index)
        self._done += rows
        if before > BACKLOG_LOW >= self.backlog:
            self._call(self._resumed)
        if deletes := any(map(_deletes, entries)):
            self._end_waits()
        if self._engine.commit_due:
            self._commit()
        elif vacuum_lags(self._engine) or (deletes and can_release_space(self._engine)):
            # Vacuum soon, to return SQLite's free pages to the file system. The disk may be short of space.
            self._call(partial(self._schedule_vacuum, STEP_PAUSE_S, self._submit_step))
        elif self._engine.indexing and any(entry.configuration is not None for entry in entries):
            # A new feature level has added a database index. The background vacuum job also builds indexes, so start
            # it.
            self._continue_vacuum()

    def _commit(self) -> None:
        rows = self._engine.rows_pending
        self._steps = 0
        started = time.perf_counter_ns()
        if not self._guarded(self._engine.commit):
            return
        telemetry.emit(
            telemetry.DATABASE_COMMITTED,
            {"duration": time.perf_counter_ns() - started, "row_count": rows},
            {"store_id": "*"},
        )
        self._call(partial(self._on_committed, self._engine.report()))
        self._continue_vacuum()

    def _make_durable(self, done: Callable[[Report], None]) -> None:
        if self._guarded(self._engine.make_durable):
            self._call(partial(done, self._engine.report()))

    def _checkpoint(self) -> Report:
        self._guarded(self._engine.make_durable)
        return self._unless_broken(self._engine.report)

    def _commit_and(self, job: Callable[[], T]) -> T:
        self._commit()
        return self._unless_broken(job)

    def _raise_file_level(self, level: int) -> None:
        engine = self._engine
        self._commit()
        # A migration could spread damage, or take the last free space from a node that can still run.
        if not engine.damage and engine.has_room_for_level(level):
            self._guarded(partial(engine.raise_file_level, level))
        # `_guarded` recovers from a full disk and from damage without repeating the job, so only the level shows
        # whether it worked.
        if self._unless_broken(lambda: engine.file_level) < level:
            if engine.damage:
                raise DatabaseCorrupt("damaged data cannot be upgraded: `shoal status` says how to repair it")
            raise DiskFull("the disk has no space to upgrade the databases: free some space")

    def _read(self, job: Callable[[], object]) -> object:
        """Flush the buffered rows, then run the read `job`. If the flush fills the disk, recover before reading."""
        self._guarded(self._engine.flush)
        try:
            return self._unless_broken(job)
        except Exception as error:
            # After a statement has met damage, SQLite refuses all further writes in the same transaction.
            met = error.__cause__ or error
            is_open = any(connection.in_transaction for connection in self._engine.connections)
            if isinstance(met, apsw.Error) and is_corrupt(met) and is_open and not self._repairs_itself():
                self._guarded(partial(self._replay, self._engine.applied_index))
            raise

    def _unless_broken(self, job: Callable[[], T]) -> T:
        if self._broken is not None:
            # The node stops for this failure. The error is retryable, so that a client continues at another node.
            raise ShuttingDown(f"the storage failed: {self._broken}")
        return job()

    def _guarded(self, job: Callable[[], object], index: int | None = None) -> bool:
        """Run `job`, and return False if the databases have failed permanently.

        After a full disk or damage, try to recover by rolling back and replaying the journal up to entry `index`, which
        defaults to the last applied entry.
        """
        if self._broken is not None:
            return False
        if index is None:
            index = self._engine.applied_index
        try:
            job()
        except Exception as error:  # noqa: BLE001 - reported to the node, which stops
            is_full = is_disk_full(error, self._engine.connections)
            if not is_full and not self._can_work_around(error):
                self._break(error)
                return False
            try:
                if is_full:
                    self._release_reserve()
                    self._call(self._full)
                self._replay(index)
            except Exception as again:  # noqa: BLE001 - reported to the node, which stops
                self._break(again)
                return False
        return True

    def _can_work_around(self, error: BaseException) -> bool:
        """Report the damage that `error` shows, if any. Return whether the entries should be applied once more."""
        damage = self._engine.damage_of(error)
        if damage is None:
            return False
        # This marks the store as damaged. It then gets only the writes that commands need, and no vacuum, so a second
        # attempt may no longer touch the damaged page.
        if self._engine.note_damage(damage):
            self._engine.save_damage()
            self._call(partial(self._damaged, damage))
        # Damage without a store is in the catalogue.
        return damage.kind == "unreadable" and bool(damage.store) and not self._repairs_itself()

    def _replay(self, index: int) -> None:
        self._engine.rollback()
        # On JetStream the journal is written late, and may still lack the entries that were just rolled back.
        self._engine.write_ahead()
        applied = self._engine.oldest_applied
        records = self._journal.read(applied)
        self._engine.replay(
            (r for r in records if r.index <= index), level_at(self._journal.configurations, applied)
        )
        self._engine.commit()

    def _break(self, error: BaseException) -> None:
        if self._engine.damage_of(error) is not None and not is_corrupt(error):
            error = DatabaseCorrupt(str(error))
        self._broken = error
        self._call(partial(self._failed, error))

    def _call(self, callback: Callable[[], object]) -> None:
        self._loop.call_soon_threadsafe(callback)

    def _end_waits(self) -> None:
        """Release the rows that have waited long enough, and set the timer for the others."""
        left_ms = []
        for store in self._engine.sound_stores:
            if (waiting := store.reclaimer.waiting) is not None:
                left = waiting.left_ms(self._now_ms())
                if left <= 0 or self._disk_is_full:
                    store.reclaimer.stop_waiting()
                else:
                    left_ms.append(left)
        if left_ms:
            self._call(partial(self._set_wait_timer, min(left_ms) / 1_000))

    def _step(self) -> None:
        """Do one step of the vacuum."""
        engine = self._engine
        self._steps += 1
        is_urgent = self._disk_is_full or vacuum_lags(engine)
        if is_urgent or self._steps >= STEPS_PER_COMMIT or not is_reclaiming(engine):
            self._commit()
        elif self._guarded(engine.reclaim):
            if is_reclaiming(engine):
                self._continue_vacuum()
            else:
                self._commit()

    def _continue_vacuum(self) -> None:
        if self._broken is not None:
            return
        self._end_waits()
        pause_s = STEP_PAUSE_S * (1 if self._vacuumed_index == self._last_index else BUSY_FACTOR)
        self._vacuumed_index = self._last_index
        if needs_more_commits(self._engine):
            self._call(partial(self._schedule_vacuum, pause_s, self._submit_step))
        elif truncation_frees_space(self._engine):
            self._call(
                partial(
                    self._schedule_vacuum, QUIET_S, partial(self._truncate_wals_if_quiet, self._last_index)
                )
            )

    def _truncate_wals(self) -> None:
        if self._guarded(partial(truncate_wals, self._engine)):
            self._call(partial(self._on_committed, self._engine.report()))
            self._continue_vacuum()

    # -- on the loop -----------------------------------------------------------------------------

    def _schedule_vacuum(self, pause_s: float, step: Callable[[], None]) -> None:
        """Schedule a vacuum step after `pause_s`. If a step is already scheduled, keep whichever is due first."""
        if self._vacuum_timer is not None:
            if self._vacuum_timer.when() <= self._loop.time() + pause_s:
                return
            self._vacuum_timer.cancel()
        self._vacuum_timer = (
            None if self._stopped else self._loop.call_later(pause_s, self._run_vacuum_step, step)
        )

    def _submit_step(self) -> None:
        self._worker.submit(self._step)

    def _set_wait_timer(self, delay_s: float) -> None:
        if self._wait_timer is not None:
            self._wait_timer.cancel()
        self._wait_timer = None if self._stopped else self._loop.call_later(delay_s, self._check_waiting_rows)

    def _check_waiting_rows(self) -> None:
        if not self._stopped:
            self._worker.submit(self._continue_vacuum)

    def _run_vacuum_step(self, step: Callable[[], None]) -> None:
        self._vacuum_timer = None
        step()

    def _truncate_wals_if_quiet(self, index: int) -> None:
        if self._last_index == index:
            self._worker.submit(self._truncate_wals)
        else:
            self._schedule_vacuum(QUIET_S, partial(self._truncate_wals_if_quiet, self._last_index))

    def _on_committed(self, report: Report) -> None:
        if self._timer is not None and report.index >= self._last_index:
            self._timer.cancel()
            self._timer = None
        self._committed(report)


def _deletes(entry: ApplyEntry) -> bool:
    for part in entry.stores:
        for change in part.changes:
            if isinstance(change, StreamDeleted | StreamCut | RollUpsChanged):
                return True
    return False


def _rows_of(entry: ApplyEntry) -> int:
    """Return how many rows `entry` adds to the write backlog, counting at least one per `ROW_BYTES`."""
    rows = 0
    for part in entry.stores:
        for change in part.changes:
            rows += len(getattr(change, "rows", ())) + isinstance(change, StreamCut)
    return max(rows, entry.size // ROW_BYTES)


# -- vacuum ----------------------------------------------------------------------------------------

IDLE_WAL_BYTES = 2 * 1024 * 1024
"""The largest WAL that an idle database may keep."""


def needs_more_commits(engine: Engine) -> bool:
    """Whether further commits are needed to remove deleted rows, release free pages or extend an index."""
    # `lacks_blocks` says that the time index does not cover all blocks of positions yet.
    return engine.indexing or any(
        store.reclaiming or store.deleted_roll_ups or store.db.shrinking or store.lacks_blocks
        for store in engine.sound_stores
    )


def is_reclaiming(engine: Engine) -> bool:
    """Whether any store has rows to remove now."""
    return any(store.reclaiming for store in engine.sound_stores)


def vacuum_lags(engine: Engine) -> bool:
    """Return whether cleanup is falling behind: deleted rows are still on disk while many new rows arrive."""
    return engine.rows_pending >= RECLAIM_ROWS // 2 and is_reclaiming(engine)


def can_release_space(engine: Engine) -> bool:
    """Whether a commit would now start or continue releasing disk space."""
    return any(
        store.reclaiming or store.deleted_roll_ups or store.db.has_much_free for store in engine.sound_stores
    )


def truncation_frees_space(engine: Engine) -> bool:
    """Return whether a SQLite TRUNCATE checkpoint would shrink a large WAL file or a database file."""
    return any(database.shrunk or database.wal_bytes() > IDLE_WAL_BYTES for database in engine.databases())


def truncate_wals(engine: Engine) -> None:
    """Commit, checkpoint and truncate the WALs."""
    engine.commit()
    for database in engine.databases():
        database.shrink_wal()
