"""Tells the keeper of a directory of backups what has changed. It neither commits nor writes to the card."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator
from functools import partial
from itertools import islice
from typing import Final

from msgspec.structs import replace

from shoal.errors import Unavailable
from shoal.model.backup_rounds import Changes, Cursor
from shoal.node.backups.files import Backups, origins_of
from shoal.node.backups.ports import BackedUpNode
from shoal.raft.history import history_id
from shoal.storage.disk.workers import run_job
from shoal.storage.journal.journal import Journal
from shoal.storage.journal.segment import SegmentError
from shoal.storage.journal.tail import Tail
from shoal.storage.tables.schema import RESTORED_FROM, SALVAGED

_log: Final = logging.getLogger("shoal.node")


class NodeSource:
    """Implements `shoal.storage.backups.keeper.Source`."""

    def __init__(self, node: BackedUpNode, journal: Journal) -> None:
        self._node = node
        self._journal = journal
        self._tail = Tail(journal)

    def parts(self, since: str | None) -> AsyncGenerator[bytes, None]:
        """Yield a backup file. A disk that hangs meanwhile does not keep others from making theirs."""
        self._require_stores()
        return Backups(self._node, is_own=True).parts(since)

    async def changes(self, cursor: Cursor) -> Changes:
        """Return what follows `cursor`. Raises Unavailable."""
        self._require_stores()
        return replace(await self._changes(cursor), damaged=bool(self._node.engine.damage))

    def _require_stores(self) -> None:
        self._node.journal_only.require_stores()
        if not self._node.stores and self._node.engine.is_new:
            raise Unavailable("this node has no store yet: try again when it has joined its cluster")

    async def _changes(self, cursor: Cursor) -> Changes:
        node, decider = self._node, self._node.sequencer.decider
        if cursor.index > decider.applied_index:  # a member that merely lags is not an older store
            for store in islice(node.stores.values(), 1):
                await store.read_barrier("linearizable")
        meta = node.engine.catalog.meta
        if cursor.history != history_id(node.consensus.configuration, self._journal.identity.cluster_id, 0):
            is_origin = cursor.history in (meta.get(RESTORED_FROM), *origins_of(node))
            return Changes("successor" if is_origin else "other")
        if cursor.index < int(meta.get(SALVAGED, -1)):
            return Changes("successor")
        if cursor.index > decider.applied_index:
            return Changes("other")
        self._journal.backed_up_index = cursor.index
        return await run_job(node.helper, partial(self._read, cursor, decider.applied_index))

    def _read(self, cursor: Cursor, applied: int) -> Changes:
        # Imported late, because LZ4 takes memory that most single nodes can save.
        from shoal.storage.backups.changes import changes_after

        self._node.engine.write_ahead()
        try:
            return changes_after(cursor, self._journal, self._tail, applied)
        except FileNotFoundError:
            return Changes("gone")
        except (SegmentError, OSError) as error:
            _log.warning("the journal cannot be read, so this backup is taken from the databases: %s", error)
            return Changes("gone")
