"""A node with a journal and no databases: a witness, or a node whose databases are being copied from the leader.

A witness keeps every entry that a full member may lack, and nothing else. It applies no entries, and drops a segment of
its journal when every full member holds the entries. When the journal reaches `storage.witness_bytes`, the witness
accepts no further entries instead of dropping any, because it may hold the last copy of acknowledged events. It still
votes.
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
"""The minimum number of segments: one is being written, so that the other can be dropped."""

_log = logging.getLogger("shoal.cluster")


class JournalOnly:
    """Passes committed entries from the driver to the sequencer, but only on a node that has databases."""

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
        """Whether this is a witness that accepts no more entries until its journal is shorter."""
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
        """Raises Unavailable if this node has no databases. The message names nodes that do."""
        core = self._driver.core
        if not core.stateless:
            return
        others = [
            m for m in core.configuration.members if not m.witness and m.node_id != self._driver.own.node_id
        ]
        ask = ", ".join(f"{m.node_id} ({m.url})" if m.url else m.node_id for m in others) or "another node"
        what = "this node is a witness: it keeps the journal for the others, and no stores"
        raise Unavailable(f"{what if core.is_witness else self.status}. Ask {ask}")

    @property
    def applied_index(self) -> int:
        """The last entry that is applied; on a witness, the last one that is committed and durable."""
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
        """Whether there is space for a leader's message in memory and, on a witness, in the journal.

        The message is dropped here and not when it is written: a write that waits for space would delay later votes.
        """
        if not isinstance(message, Append):
            return True
        if not self._driver.core.is_witness:
            return not (message.entries and self._sequencer.committed_entries.is_full)
        self._retention.shorten()  # full members may hold more by now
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
        # A new leader's own entries are small, and it cannot serve until they are committed.
        return not (full and any(entry.kind == NORMAL for entry in message.entries))
