"""Erases hard-deleted streams and dropped stores from a node's data directory, in the background.

Each member does this by itself. The journal is cleaned last, so its entry of the delete is what makes an interrupted
erasure resume. One round serves all deletes that came before it.

A round takes these steps:

1. It ends the journal's current segment, and waits until the databases have all entries up to there.
2. It has the `Eraser` clean the databases, in short steps.
3. It removes the other copies of the data: summaries, unfinished copies of the databases, and files that were set
   aside.
4. It records up to which entry the databases are clean.
5. It gives lagging members some time, makes the databases durable, and drops the journal up to the end of that segment.

A step that cannot be taken, as on a full disk, raises `_Postponed`, and the round is tried again later.
`Journal.erasing_index` is the last entry with a hard delete or a drop.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from shoal.base.findings import Finding
from shoal.base.jobs import Job
from shoal.storage.disk.free_space import is_disk_full
from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.engine.damage import Damage
from shoal.storage.engine.engine import Engine
from shoal.storage.engine.writer import Writer
from shoal.storage.eraser import Eraser
from shoal.storage.journal.cache import JournalCache
from shoal.storage.journal.journal import Journal
from shoal.store.common.ports import Consensus

GATHER_S = 1.0
"""The pause before each round, in which further deletes can join it."""
STEP_PAUSE_S = 0.005
POLL_S = 0.25
RETRY_S = 2.0
LAGGING_S = 10.0
"""How long the journal is kept for a member that lacks entries. After that, the member gets a copy of the databases."""
INSTALLING_S: Final = 60.0
"""How long the journal is kept for a member that has been sent such a copy, and needs the entries that follow it."""
CLOSING_S: Final = 60.0
"""How long a node that is closing continues to erase. The rest is done after its next start."""

_DAMAGED: Final = "the damaged databases are repaired or salvaged"
_log = logging.getLogger("shoal.node")


class _Postponed(Exception):
    """The round cannot continue now. The message says until when it waits."""


class Erasure(Job):
    """Runs the rounds of erasure of one node.

    `flush` passes all decided entries to the writer. `applied` is called when the databases have a round's deletes.
    `discard_copies` removes the summaries and any unfinished copy of the databases. `may_finish` tells whether `close`
    first completes what is pending.
    """

    def __init__(
        self,
        eraser: Eraser,
        engine: Engine,
        writer: Writer,
        journal: Journal,
        cache: JournalCache,
        consensus: Consensus,
        *,
        journal_worker: Worker,
        flush: Callable[[], None],
        has_databases: Callable[[], bool],
        may_finish: Callable[[], bool],
        applied: Callable[[], Awaitable[None]],
        discard_copies: Callable[[], Awaitable[None]],
        release_reserve: Callable[[], None],
        damaged: Callable[[Damage], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._eraser = eraser
        self._engine = engine
        self._writer = writer
        self._journal = journal
        self._cache = cache
        self._consensus = consensus
        self._journal_worker = journal_worker
        self._flush = flush
        self._has_databases = has_databases
        self._may_finish = may_finish
        self._applied = applied
        # The *summaries* are the cached values of time series, which may include those of deleted events.
        self._discard_copies = discard_copies
        self._release_reserve = release_reserve
        self._damaged = damaged
        self._failed = failed
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()
        self._give_up_at = float("inf")
        self._copy_sent = (0, float("-inf"))
        """The last entry in the latest copy of the databases for a member, and when that copy was being sent."""
        self._done_index = 0
        """The entry of the last hard delete or drop that a completed round has erased."""
        self._has_older = False
        """Whether the databases may hold deleted data whose delete the journal does not show."""
        self._waits_until = ""
        """What the round is waiting for, as the end of a sentence for the operator. Empty if it is not waiting."""

    async def start(self) -> None:
        """Resume an erasure that is pending, and begin one whenever a hard delete or a drop reaches the journal."""
        if self._has_databases():
            # An earlier release, or a copy of the databases, may have left deletes that the journal does not show.
            self._has_older = await run_job(self._writer, self._eraser.load)
        self._journal.on_erasing = lambda: self._loop.call_soon_threadsafe(self._wake)
        self._wake()

    @property
    def is_pending(self) -> bool:
        """Whether the data directory may still hold something that was hard-deleted or dropped."""
        return self._has_older or self._journal.erasing_index > self._done_index

    @property
    def erased_index(self) -> int:
        """The entry up to which the databases hold nothing that was hard-deleted or dropped."""
        return self._eraser.erased.index

    def problems(self) -> list[str]:
        """Return a message for the operator while an erasure is pending."""
        if not self.is_pending:
            return []
        until = _DAMAGED if self._engine.damage else self._waits_until
        state = f"waits until {until}" if until else "is in progress"
        return [f"erasure is pending: deleted data is still in this node's files, and erasing it {state}"]

    async def findings(self, *, names: bool) -> list[Finding]:  # noqa: ARG002 - no stream is named
        if self._engine.damage or self._waits_until:
            remedy = "Remove that obstacle if it does not pass, and the node continues by itself"
            cause = next((f"damage {each.store}" for each in self._engine.damage), None)
            return [Finding("erasure", "warning", what, remedy).due_to(cause) for what in self.problems()]
        return [Finding("erasure", "info", what, "") for what in self.problems()]

    def copy_is_sent(self, index: int) -> None:
        """Note that a member is receiving the databases as of entry `index`. Frequent deletes must not outrun it."""
        self._copy_sent = (index, self._loop.time())

    async def close(self) -> None:
        finish = self._may_finish()
        self._give_up_at = self._loop.time() + CLOSING_S if finish else float("-inf")
        self._closing.set()
        if self._task is not None:
            await asyncio.wait({self._task})
        if finish and self.is_pending:
            _log.info("erasing deleted data before the node stops")
            while await self._try_round() and self.problems():
                pass
            for problem in self.problems():
                _log.warning("%s. It continues after the next start", problem)

    def _wake(self) -> None:
        if self.is_pending and not self._closing.is_set() and (self._task is None or self._task.done()):
            self._task = self._loop.create_task(self._run())

    async def _run(self) -> None:
        while self.is_pending and not self._closing.is_set():
            await self._pause(RETRY_S if self._waits_until else GATHER_S)
            if not self._closing.is_set():
                await self._try_round()

    async def _pause(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._closing.wait()

    async def _try_round(self) -> bool:
        """Return whether a round was completed."""
        try:
            await self._round_or_free_space()
        except _Postponed as reason:
            self._waits_until = str(reason)
        except Exception as error:  # noqa: BLE001 - reported to the node, which stops
            self._closing.set()
            self._failed(error)
        else:
            self._waits_until = ""
            return True
        return False

    async def _round_or_free_space(self) -> None:
        try:
            await self._round()
        except Exception as error:
            if not is_disk_full(error):
                raise
            # The *reserve* is a file that holds disk space back. Deleting it gives the next round room to work.
            await run_job(self._journal_worker, self._release_reserve)
            raise _Postponed("the disk has some free space") from error

    async def _round(self) -> None:
        journal = self._journal
        consensus = self._consensus
        self._require_sound()
        if not self._has_databases() and not consensus.is_witness:
            raise _Postponed("the databases are copied from the leader")
        # Wait for the delete before ending the segment. Otherwise each attempt that has to be postponed could add a
        # segment, and a witness has only limited space for them.
        await self._until_safe(journal.erasing_index)
        index = journal.erasing_index
        # The journal is dropped up to the entry `through`. It stays 0 if the journal has nothing to erase.
        through = 0
        if index > self._done_index:
            through = await run_job(self._journal_worker, self._cache.end_segment)
            await self._until_safe(through)
            # Deletes that came meanwhile join this round, unless one lies in the new segment, which stays.
            if journal.erasing_index <= through:
                index = journal.erasing_index
        if self._has_databases():
            await self._applied()
            await self._clean_databases()
        await self._discard_copies()
        self._require_sound()
        try:
            await run_job(self._writer, self._eraser.remove_set_aside)
        except PermissionError as error:
            raise _Postponed(f"you have deleted {error.filename}, which this node may not delete") from error
        # Deletes that the journal does not show have no known index, so the record then covers all applied entries.
        erased = max(self._engine.applied_index if self._has_older else index, self.erased_index)
        await run_job(self._writer, partial(self._eraser.record, erased))
        self._has_older = False
        if through:
            await self._clean_journal(through)
        self._done_index = index

    async def _until_safe(self, index: int) -> None:
        """Wait until the entries up to `index` are in the databases: on a witness, in those of all other members."""
        consensus = self._consensus
        while True:
            # A new leader may have replaced uncommitted entries with fewer. Do not wait for an entry that is gone.
            index = min(index, max(self._journal.last_index, consensus.commit_index))
            if consensus.is_witness:
                if min(consensus.durable_index, consensus.replicated_index) >= index:
                    break
                await self._wait("every member with databases has the delete: start those that are down")
            else:
                self._flush()
                if await run_job(self._writer, lambda: self._engine.applied_index) >= index:
                    break
                await self._wait("this node has caught up with a leader")
        self._waits_until = ""

    async def _clean_databases(self) -> None:
        await run_job(self._writer, self._eraser.begin)
        while True:
            self._require_sound()
            progress = await self._writer.commit_and(self._eraser.step)
            if progress == "done":
                return
            if isinstance(progress, Damage):
                self._damaged(progress)
                raise _Postponed(_DAMAGED)
            if progress == "blocked":
                await self._wait("a backup, a copy or a long read has ended", RETRY_S)
            else:
                self._waits_until = ""
                await self._pause(STEP_PAUSE_S)

    async def _clean_journal(self, through: int) -> None:
        journal = self._journal
        consensus = self._consensus
        deadline = self._loop.time() + LAGGING_S
        while consensus.replicated_index < through and not self._closing.is_set():
            # A member whose copy ends before `through` still needs the entries in between, and so gets more time.
            copied_index, sent_at = self._copy_sent
            if self._loop.time() >= max(deadline, sent_at + INSTALLING_S if copied_index < through else 0):
                break
            await self._pause(POLL_S)
        while self._has_databases() and (await self._writer.checkpoint()).durable_index < through:
            await self._wait("a backup, a copy or a long read has ended")
        self._require_sound()
        await run_job(self._journal_worker, partial(journal.drop_through, through))
        consensus.dropped(journal.first_index)
        # Only whole segments are dropped, and never the last. If a new leader has replaced entries since the segment
        # was ended, some up to `through` can therefore remain, and another round is needed.
        if journal.first_index <= through:
            raise _Postponed("further entries have replaced those of an earlier leader")

    async def _wait(self, until: str, seconds: float = POLL_S) -> None:
        self._waits_until = until
        if self._closing.is_set():
            raise _Postponed(until)
        await self._pause(seconds)

    def _require_sound(self) -> None:
        if self._engine.damage:
            raise _Postponed(_DAMAGED)
        if self._loop.time() > self._give_up_at:
            raise _Postponed("the node runs again")
