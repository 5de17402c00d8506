"""Tells the keeper of a directory of backups what has changed. Only a fork makes it commit or write to the card."""

# The *keeper* is the program that fills the directory, which has a folder for each history. It sends a `Cursor`, which
# names a folder's last log entry, and gets one of these verdicts:
# - "entries": the response has the entries that follow, if there are any.
# - "gone": the journal no longer has them, so an incremental backup of the databases is needed.
# - "successor": the node's data was restored, recovered or salvaged from that of the folder.
# - "other": the folder is of a different store, or has entries that the node lacks.
#
# Cursors also reveal forks. Suppose that a folder ends at entry 150, and an image of the card from entry 100 is put
# back. The folder now has events that the node lacks. The node reports that to its owner and takes a new history id, so
# that its next backups go to a new folder. `ForkedBackups` keeps these reports, and `FolderFacts` has the keeper's
# details for them. On JetStream, `forked` is None.
#
# In place of an entry, a cursor may carry a `ForkNotice`, which says that the folder's history (`branch`) has forked
# from another (`origin`).

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec.structs import replace

from shoal.errors import Unavailable
from shoal.model.backup_rounds import UNKNOWN_FOLDER, Changes, Cursor, FolderFacts, ForkNotice
from shoal.node.backups.files import Backups, asks_for_token, histories_of, origins_of
from shoal.node.backups.forked import ForkedBackups
from shoal.node.backups.ports import BackedUpNode
from shoal.raft.entry_ids import TERM_IDS
from shoal.storage.disk.workers import run_job
from shoal.storage.journal.journal import Journal
from shoal.storage.journal.segment import SegmentError
from shoal.storage.journal.tail import Tail
from shoal.storage.tables.schema import RESTORED_FROM, SALVAGED

NEW_HISTORY_S: Final = 4.0
"""How long a round waits for the leader to begin a new history after a fork."""

_log: Final = logging.getLogger("shoal.node")


class NodeSource:
    """Implements `shoal.storage.backups.keeper.BackupSupplier`."""

    def __init__(self, node: BackedUpNode, journal: Journal, forked: ForkedBackups | None) -> None:
        self._node = node
        self._journal = journal
        self._forked = forked
        self._tail = Tail(journal)

    def parts(self, since: str | None) -> AsyncGenerator[bytes, None]:
        """Yield a backup file. A disk that hangs meanwhile does not keep others from making theirs."""
        self._require_stores()
        return Backups(self._node, is_own=True).parts(since)

    def note_start(self, backed_up_us: int | None) -> None:
        """Note where a fork would begin if the disk has just gone back in time."""
        # A disk goes back only while its node is off, so the sides of a fork part at a start. `backed_up_us` is the
        # time of the latest backup. Without a backup, there is no folder to fork from.
        if self._forked and backed_up_us is not None:
            self._forked.note_start(self._history(), backed_up_us)

    async def changes(self, cursor: Cursor, folder: FolderFacts = UNKNOWN_FOLDER) -> Changes:
        """Return what follows `cursor`, and report its folder if a fork has left that behind. Raises Unavailable."""
        self._require_stores()
        changes = await self._changes(cursor)
        if forked := self._forked:
            # The folder has this node's history id, but ends with an entry that the node lacks. That proves a fork.
            is_proof = changes.verdict == "other" and cursor.history == self._history()
            if is_proof or await self._is_of_earlier_fork(forked, cursor, folder):
                await self._leave_history(forked, cursor, folder)
                changes = Changes("other")
        return replace(changes, damaged=bool(self._node.engine.damage))

    async def _is_of_earlier_fork(self, forked: ForkedBackups, cursor: Cursor, folder: FolderFacts) -> bool:
        """Return whether a folder has entries that the node lacks, of a history that the node has left already."""
        if cursor.history == self._history():
            return False
        # This maps each history from which the node descends to the last entry that the node has of it. The value is 0
        # if a fork has ended that history.
        origins = origins_of(self._node)
        if fork := ForkNotice.in_cursor(cursor):
            # A sibling is a branch that this node has never been on.
            is_sibling = fork.branch not in (self._history(), *origins)
            # The node was restored from the history that has forked. This folder is not reported, but the fork is
            # noted, because another disk may have a folder with more of that history (see `has_forked` below).
            if is_sibling and origins.get(fork.origin):
                forked.note_forked_origin(fork.origin)
                return False
            # A disk that went back twice has left two histories behind.
            return is_sibling and fork.origin == forked.forks.left_history
        # An ordinary cursor counts if its history is known to have forked, the owner has not had a full report yet, and
        # the node lacks the folder's last entry.
        has_forked = origins.get(cursor.history) == 0 or forked.is_forked_origin(cursor.history)
        is_news = folder.is_unreported or forked.lacks_details(cursor, folder)
        return has_forked and is_news and (await self._following(cursor)).verdict == "other"

    async def _leave_history(self, forked: ForkedBackups, cursor: Cursor, folder: FolderFacts) -> None:
        if self._node.consensus.leader is None:  # It may be this member that the others have left behind.
            raise Unavailable(
                "the backups have other entries than this node, which has no leader: see `shoal status`"
            )
        await forked.report(cursor, folder, ends_history=cursor.history == self._history())
        # Wait for the new history id. Otherwise the keeper would begin a second folder for the former id, and a third
        # one as soon as the id changes.
        with suppress(TimeoutError):
            async with asyncio.timeout(NEW_HISTORY_S):
                while cursor.history == self._history():  # noqa: ASYNC110 - another node may be the leader
                    await asyncio.sleep(NEW_HISTORY_S / 100)

    def _history(self) -> str:
        return histories_of(self._node)(0)

    def _require_stores(self) -> None:
        self._node.replica.require_stores()
        if not self._node.stores and self._node.engine.is_new:
            raise Unavailable("this node has no store yet: try again when it has joined its cluster")

    async def _changes(self, cursor: Cursor) -> Changes:
        node = self._node
        decider = self._node.sequencer.decider
        if cursor.index > decider.applied_index:  # a member that merely lags is not an older store
            committed = await node.consensus.read_index(confirmed=True)
            await node.sequencer.wait_applied(committed, node.config.timeout_ms)
        meta = node.engine.catalog.meta
        if cursor.history != self._history():
            is_origin = cursor.history in (meta.get(RESTORED_FROM), *origins_of(node))
            return Changes("successor" if is_origin else "other")
        # `SALVAGED` is the entry at which a salvage rewrote the databases. The log does not show what that changed, so
        # it cannot continue an earlier backup.
        if cursor.index < int(meta.get(SALVAGED, -1)):
            return Changes("successor")
        return await self._following(cursor)

    async def _following(self, cursor: Cursor) -> Changes:
        """Return what follows an entry in the node's log, whichever history it had then."""
        node = self._node
        decider = self._node.sequencer.decider
        term = self._forked.forks.term_at(cursor.index) if self._forked and cursor.mark else None
        # A cursor's `mark` tells its entry from others with the same index. It begins with the random part of the
        # entry's term, as four hexadecimal digits. If the node has another term at that index, it has another entry.
        if cursor.index > decider.applied_index or (
            term and not cursor.mark.startswith(f"{term % TERM_IDS:04x}")
        ):
            return Changes("other")
        if cursor.history == self._history():
            # The journal need no longer keep these entries for the backups.
            self._journal.backed_up_index = cursor.index
        return await run_job(
            node.helper, partial(self._read, cursor, decider.applied_index, histories_of(node))
        )

    def _read(self, cursor: Cursor, applied: int, history_of: Callable[[int], str]) -> Changes:
        # Imported late, because LZ4 takes memory that most single nodes can save.
        from shoal.storage.backups.changes import changes_after

        # On JetStream the journal is written late, so it must first catch up with the applied entries.
        self._node.engine.write_ahead()
        stores = dict(self._node.engine.created).values()  # The writer thread may change the original.
        needs_token = asks_for_token(self._node)
        try:
            changes = changes_after(
                cursor, self._journal, self._tail, applied, history_of, stores, needs_token=needs_token
            )
        except FileNotFoundError:
            return Changes("gone")
        except (SegmentError, OSError) as error:
            _log.warning("the journal cannot be read, so this backup is taken from the databases: %s", error)
            return Changes("gone")
        return replace(changes, needs_token=needs_token)
