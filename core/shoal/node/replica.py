"""What a node keeps of the log: a journal, and databases unless it is a witness or is still copying them.

A witness keeps an entry only while another member may still need it. When its journal reaches `storage.witness_bytes`,
the witness refuses new entries but still votes. It never drops entries to make space, because it may have the last copy
of acknowledged events.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from shoal.base.findings import Finding
from shoal.config import StorageConfig
from shoal.errors import Unavailable
from shoal.node.journal_retention import JournalRetention
from shoal.observe.advice import advise
from shoal.observe.incidents import Damaged, Setup
from shoal.raft.messages import NORMAL, Entry
from shoal.storage.journal.journal import Journal
from shoal.store.common.ports import Consensus
from shoal.store.pipeline.sequencer import Sequencer

SEGMENTS_MIN = 2
"""The minimum number of segments. Two are needed so that one can be dropped while the other is being written."""

_log = logging.getLogger("shoal.cluster")


class Replica:
    """One node's copy of the log, with or without databases.

    Committed entries are passed on to be applied only if the node has databases.
    """

    def __init__(
        self,
        consensus: Consensus,
        journal: Journal,
        retention: JournalRetention,
        storage: StorageConfig,
        sequencer: Sequencer,
        setup: Callable[[], Setup],
        *,
        rebuilding: bool,
    ) -> None:
        self._consensus = consensus
        self._journal = journal
        self._retention = retention
        self._segment_bytes = storage.segment_bytes
        self._segments_max = max(storage.witness_bytes // storage.segment_bytes, SEGMENTS_MIN)
        self._sequencer = sequencer
        self._setup = setup
        self._rebuilding = rebuilding
        self.full = False
        """Whether this node is a witness whose journal is full, so that it refuses new entries."""
        # The log calls `take` with committed entries, and asks `accepts` before it stores the leader's entries.
        consensus.take = self._take
        consensus.accepts = self._accepts

    @property
    def stateless(self) -> bool:
        """Whether this node has no databases."""
        return self._rebuilding or self._consensus.is_witness

    @property
    def status(self) -> str:
        """A message for the operator about a problem and what to do about it; empty if there is none."""
        if self._rebuilding:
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

    def findings(self) -> list[Finding]:
        """Report that the node has no databases, although it should have."""
        if not self._rebuilding:
            return []
        what = (
            "this node has set its databases aside, and serves nothing until another member has sent a copy"
        )
        remedy = advise(Damaged("copy"), self._setup())
        return [Finding("databases-missing", "critical", what, remedy)]

    def require_stores(self) -> None:
        """Raise Unavailable if this node has no databases. The message names the nodes to ask instead."""
        if not self.stateless:
            return
        members = self._consensus.configuration.members
        own = self._consensus.own
        others = [m for m in members if not m.witness and m.node_id != own.node_id]
        ask = ", ".join(f"{m.node_id} ({m.url})" if m.url else m.node_id for m in others) or "another node"
        what = "this node is a witness: it keeps only the journal and has no stores"
        raise Unavailable(f"{what if self._consensus.is_witness else self.status}. Ask {ask}")

    @property
    def applied_index(self) -> int:
        """The index of the last applied entry. On a witness, the index of the last committed and durable entry."""
        return (
            self._consensus.durable_index
            if self._consensus.is_witness
            else self._sequencer.decider.applied_index
        )

    def _take(self, entries: Sequence[Entry]) -> None:
        if not self.stateless:
            self._sequencer.take(entries)

    def _accepts(self, entries: Sequence[Entry]) -> bool:
        """Return whether this node has space for `entries`.

        A witness needs space in its journal. Any other node needs space in its in-memory queue of committed entries.
        """
        if not self._consensus.is_witness:
            # A message without entries, such as a heartbeat, needs no space.
            return not (entries and self._sequencer.committed_entries.is_full)
        self._retention.shorten()  # Drop any journal segments that the other members no longer need.
        size = sum(len(entry.data) for entry in entries)
        in_last_segment = self._journal.segment_count >= self._segments_max
        # Once full, the witness stays so until a segment is dropped. Otherwise each heartbeat or small entry that still
        # fits would clear the state.
        full = in_last_segment and (self.full or not self._journal.fits(size, len(entries)))
        if full != self.full:
            self.full = full
            _log.log(
                logging.ERROR if full else logging.INFO,
                "%s",
                self.status or "the witness has free space again",
            )
        # Even with a full journal, accept no-op and configuration entries, which are small. A new leader cannot serve
        # until they commit.
        return not (full and any(entry.kind == NORMAL for entry in entries))
