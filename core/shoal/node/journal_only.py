"""A node with a journal and no databases: a witness, or a node whose databases are being copied from the leader.

A witness keeps only the entries that a member with databases may still lack. When its journal reaches
`storage.witness_bytes`, the witness refuses new entries but still votes. It never drops entries to make room, because
it may have the last copy of acknowledged events.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from shoal.config import StorageConfig
from shoal.consensus.driver import RaftDriver
from shoal.errors import Unavailable
from shoal.node.journal_retention import JournalRetention
from shoal.raft.messages import NORMAL, Append, Entry, Message
from shoal.storage.journal.journal import Journal
from shoal.store.pipeline.sequencer import Sequencer

SEGMENTS_MIN = 2
"""The minimum number of segments. Two are needed so that one can be dropped while the other is being written."""

_log = logging.getLogger("shoal.cluster")


class JournalOnly:
    """Handles the case in which this node has only a journal and no databases.

    Committed entries are passed from the Raft driver to the sequencer only while the node has databases.
    """

    def __init__(
        self,
        driver: RaftDriver,
        journal: Journal,
        retention: JournalRetention,
        storage: StorageConfig,
        sequencer: Sequencer,
    ) -> None:
        self._driver = driver
        self._journal = journal
        self._retention = retention
        self._segment_bytes = storage.segment_bytes
        self._segments_max = max(storage.witness_bytes // storage.segment_bytes, SEGMENTS_MIN)
        self._sequencer = sequencer
        self.full = False
        """Whether this node is a witness whose journal is full, so that it refuses new entries."""
        driver.take = self._take
        driver.accepts = self._accepts

    @property
    def status(self) -> str:
        """A message for the operator about a problem and what to do about it; empty if there is none."""
        if self._driver.core.rebuilding:
            return (
                "this node's databases were damaged or differed from the leader's and were set aside; they are being "
                "copied from the leader, which takes a while"
            )
        if not self.full:
            return ""
        return (
            f"this witness holds {self._segments_max * self._segment_bytes:,} bytes of journal that a node still "
            "lacks, and acknowledges no more: start the node that is down, or remove it (shoal cluster remove), or "
            "raise storage.witness_bytes here"
        )

    def require_stores(self) -> None:
        """Raise Unavailable if this node has no databases. The message names the nodes to ask instead."""
        core = self._driver.core
        if not core.stateless:
            return
        others = [
            m for m in core.configuration.members if not m.witness and m.node_id != self._driver.own.node_id
        ]
        ask = ", ".join(f"{m.node_id} ({m.url})" if m.url else m.node_id for m in others) or "another node"
        what = "this node is a witness: it keeps only the journal and has no stores"
        raise Unavailable(f"{what if core.is_witness else self.status}. Ask {ask}")

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry. On a witness, the index of the last committed and durable entry."""
        log = self._driver.core.log
        return (
            min(log.commit, log.durable)
            if self._driver.core.is_witness
            else self._sequencer.decider.applied_index
        )

    def _take(self, entries: Sequence[Entry]) -> None:
        if not self._driver.core.stateless:
            self._sequencer.take(entries)

    def _accepts(self, message: Message) -> bool:
        """Return whether this node has room for the entries in `message`. The caller drops a message that does not fit.

        A witness needs room in its journal. Any other node needs room in its in-memory queue of committed entries.
        """
        if not isinstance(message, Append):
            return True
        if not self._driver.core.is_witness:
            return not (message.entries and self._sequencer.committed_entries.is_full)
        self._retention.shorten()  # the other members may have caught up, which frees segments
        size = sum(len(entry.data) for entry in message.entries)
        last = self._journal.segment_count >= self._segments_max
        full = last and (self.full or not self._journal.fits(size, len(message.entries)))
        if full != self.full:
            self.full = full
            _log.log(
                logging.ERROR if full else logging.INFO,
                "%s",
                self.status or "the witness has free space again",
            )
        # Even with a full journal, accept no-op and configuration entries, which are small. A new leader cannot serve
        # until they commit.
        return not (full and any(entry.kind == NORMAL for entry in message.entries))
