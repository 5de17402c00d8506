"""Deletes the journal segments that are no longer needed.

A segment is deleted once its entries are durable in the databases and no other member is likely to need them.
While the databases are damaged, all segments stay, because they may hold the only good copy of an event.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from shoal.storage.disk.workers import Worker, run_job
from shoal.storage.engine.engine import Report
from shoal.storage.engine.writer import Writer
from shoal.storage.journal.journal import Journal
from shoal.store.common.ports import Consensus

SEGMENTS_KEPT = 8
"""The maximum number of segments kept for lagging members.

A member that is further behind receives a copy of the databases instead.
"""


class JournalRetention:
    """Drops old journal segments after database commits, and preallocates the next segment, on worker threads."""

    def __init__(
        self,
        journal: Journal,
        writer: Writer,
        consensus: Consensus,
        *,
        journal_worker: Worker,
        helper: Worker,
        failed: Callable[[BaseException], None],
        is_damaged: Callable[[], bool],
    ) -> None:
        self._journal = journal
        self._writer = writer
        self._consensus = consensus
        self._journal_worker = journal_worker
        self._helper = helper
        self._failed = failed
        self._is_damaged = is_damaged
        self._preparing = self._dropping = False
        self.closed = False

    def committed(self, report: Report) -> None:
        """Drop the journal segments that are no longer needed. Called after each commit to SQLite."""
        # SQLite has committed the entries up to `index`, but only those up to `durable_index` are sure to survive a
        # power cut. Making the rest durable takes a WAL checkpoint, so that is requested only if it frees a segment.
        if self._journal.droppable(self._not_needed_through(report.durable_index)):
            self._drop(report)
        elif self._journal.droppable(self._not_needed_through(report.index)):
            self._writer.make_durable(self._drop)
        if self._journal.needs_spare():
            self.prepare()

    async def drop_now(self) -> None:
        """Drop the segments that the latest commit has made needless, and wait for that."""
        if self._journal.droppable(self._not_needed_through(self._consensus.durable_index)):
            self._drop(await self._writer.checkpoint())
            await run_job(self._journal_worker, lambda: None)

    def prepare(self) -> None:
        """Preallocate the next segment."""
        if not self._preparing:
            self._preparing = True
            self._helper.submit(self._journal.prepare_spare, self._prepared)

    def _not_needed_through(self, index: int) -> int:
        """Return the last entry, at most `index`, that the journal need not keep for members, backups or a repair."""
        if self._is_damaged():
            return 0
        # `surplus_through(n)` is the last entry before the newest n segments. Entries up to `surplus` go even if a
        # member lacks them. A witness keeps them, as it may have the last copy.
        surplus = 0 if self._consensus.is_witness else self._journal.surplus_through(SEGMENTS_KEPT)
        # Besides the current segment, one is kept until it is backed up. Without it, the next backup could not copy the
        # entries from the journal, and would have to be an incremental backup of the databases.
        backed_up = max(self._journal.backed_up_index, self._journal.surplus_through(2))
        return min(index, backed_up, max(self._consensus.replicated_index, surplus))

    def shorten(self) -> None:
        """On a witness, drop the journal segments whose entries every non-witness member has stored."""
        self._drop_through(self._not_needed_through(self._consensus.durable_index))
        if self._journal.needs_spare():
            self.prepare()

    def _drop(self, report: Report) -> None:
        self._drop_through(self._not_needed_through(report.durable_index))

    def _drop_through(self, index: int) -> None:
        if self._journal.droppable(index) and not (self.closed or self._dropping):
            self._dropping = True
            self._journal_worker.submit(partial(self._journal.drop_through, index), self._dropped)

    def _prepared(self, outcome: object) -> None:
        self._preparing = False
        self._done(outcome)

    def _dropped(self, outcome: object) -> None:
        self._dropping = False
        self._done(outcome)
        self._consensus.dropped(self._journal.first_index)

    def _done(self, outcome: object) -> None:
        if isinstance(outcome, BaseException):
            self._failed(outcome)
