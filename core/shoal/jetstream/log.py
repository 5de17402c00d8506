"""The logic of a log in JetStream: what a node publishes, which node leads, and when reads may proceed.

This module does no I/O, and the caller passes in the time.

A node publishes one message at a time. NATS stores the message only if the node has read every earlier message. To
learn whether its message was stored, the node reads the stream at the expected sequence number. Until then it resends
the same bytes, because an earlier attempt may have been stored despite a timeout or a refusal.

That condition also elects the leader. Three kinds of record serve leadership:

- A *claim* begins the next term. A node publishes one when the leader has been silent, and leads (`serves`) if it is
  stored. The former leader cannot append without reading the claim, which makes it step down.
- A *release* ends a term, so that another node can claim the next without waiting.
- A *barrier* is empty. Like any stored message of the leader, it proves to the waiting reads that the node still leads.

A proposal waits in `_queue`, and then becomes the `_write` in flight, one part at a time if it is large. `received`
passes the stream's messages in order to `replay`, which turns them into entries and knows the last sequence number and
term. The next message is either that write (`_stored`), or has taken its place (`_displaced`).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Final, Literal

import msgspec

from shoal.errors import DiskFull
from shoal.jetstream.records import FOREIGN_ID, LogLost, Record, RecordKind, Replay
from shoal.raft.messages import Entry
from shoal.store.common.ports import Proposed, Superseded

HEARTBEAT_MS: Final = 250
SILENCE_MS: Final = 1_000
"""How long a node waits after the leader's last heartbeat or entry before it claims the next term."""
SPREAD_MS: Final = 300
"""The maximum random delay added to `SILENCE_MS`, so that two nodes seldom claim leadership together."""
# The lease is safe because it is shorter than `SILENCE_MS`, which another node waits after it has read the message.
LEASE_MS: Final = 600
"""The leader's lease. A successful publish guarantees that no other node leads for this long after its start."""
CUT_OFF_MS: Final = 3_000
"""A leader steps down if, for this long, it has received none of its own heartbeats back from NATS."""
STALLED_MS: Final = 10_000
"""A leader steps down if it cannot append to the NATS stream for this long.

The limit is longer than an election among the NATS servers, which also blocks appends.
"""
# A read fails if leadership is not confirmed within this time.
READ_MS: Final = 2_000
# A message is resent after `RESEND_MS` without a response, or `RETRY_MS` after a refusal.
RESEND_MS: Final = 500
RETRY_MS: Final = 100
# The timeout of a fetch doubles from the first value to the second while there is no response.
FETCH_MS: Final = 250
FETCH_MAX_MS: Final = 2_000
_SLOWEST_BYTES_PER_MS: Final = 500

Done = Callable[[Proposed | BaseException], None]
Refusal = Literal["undelivered", "sequence", "full", "server full", "unknown"]
"""Why an attempt to publish a message to the NATS stream failed.

- "undelivered": no server received the message.
- "sequence": the stream's last sequence number was not the expected one.
- "full": the stream is full.
- "server full": one of the stream's replicas is full.

After "server full" or "unknown", the message may have been stored anyway.
"""


class Publish(msgspec.Struct, frozen=True, gc=False):
    """Publish `record` to JetStream, on condition that the last stored sequence number is `expected`."""

    record: Record
    expected: int


class Fetch(msgspec.Struct, frozen=True, gc=False):
    """Request the messages from `sequence` on."""

    sequence: int


class Heartbeat(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Tell all nodes that the leader of `term` is alive, and has read the stream up to `sequence`."""

    node_id: str
    term: int
    sequence: int


class Committed(msgspec.Struct, frozen=True, gc=False):
    """An action: pass the committed `entries` to the state machine."""

    entries: list[Entry]


class Outcome(msgspec.Struct, frozen=True):
    """An instruction to the driver: call `done` with `result`.

    If `result` is a `Proposed`, the next instruction is a `Committed` that contains the proposed entry.
    """

    done: Done
    result: Proposed | BaseException


class ReadIndex(msgspec.Struct, frozen=True):
    """An action for the driver: pass the read index to the callback `done`, or -1 if the read failed."""

    done: Callable[[int], None]
    index: int


Action = Publish | Fetch | Heartbeat | Committed | Outcome | ReadIndex


class _Read(msgspec.Struct, frozen=True):
    done: Callable[[int], None]
    # This says that the read needs a stored message as its confirmation, so that a lease is not enough.
    confirmed: bool
    deadline_ms: int


class _Proposal(msgspec.Struct, frozen=True):
    kind: RecordKind
    data: bytes
    done: Done | None = None


_BARRIER: Final = _Proposal(RecordKind.BARRIER, b"")


class _Write(msgspec.Struct):
    """The message that is being published to NATS.

    `reads` are the read requests that arrived before the message was first published. Once NATS stores the message,
    these reads are confirmed.
    """

    proposal: _Proposal
    record: Record
    part_bytes: int
    began_ms: int
    reads: list[_Read]
    open_attempts: int = 0
    """The number of publish attempts whose outcome is unknown: JetStream may have stored them, or still may."""
    resend_ms: int = 0
    filler: Record | None = None
    """A barrier that is published instead of `record`, if NATS no longer accepts a message of that size.

    An earlier attempt may still store `record`. Only one of the two can be stored, which decides the outcome.
    """

    def find(self, record_id: int) -> Record | None:
        """Return the record or the filler, whichever has this id."""
        return next((each for each in (self.record, self.filler) if each and each.id == record_id), None)


class JetStreamLog:
    """One node's view of the log in JetStream.

    The methods do no I/O. They append to `actions`, and the caller must perform those actions in order.
    """

    def __init__(
        self, node_id: str, replay: Replay, last: Record | None, random: Random, now_ms: int
    ) -> None:
        """Continue reading the log where `replay` stopped.

        `last` is the last record that `replay` read, or None if the NATS stream no longer has that record.
        """
        self.node_id = node_id
        self.replay = replay
        self.actions: deque[Action] = deque()
        # The driver keeps this within the current size limit of NATS, so it can shrink while a write is in flight.
        self.part_bytes = 1024 * 1024
        self.serves = False
        self.known = replay.sequence
        """The highest sequence number that the JetStream stream is known to have reached."""
        self.refusal: str | None = None
        """The reason why NATS refused this node's latest message. It is reset to None once a message is stored."""
        self.is_full = False
        """Whether `refusal` is a lack of space."""
        self.required: float = 0
        """The node claims no term before it has read this many messages, because another node has read them.

        This delays no failover, because NATS would refuse such a claim unless it has lost messages.
        """
        self._random = random
        self._queue: deque[_Proposal] = deque()
        self._write: _Write | None = None
        self._reads: list[_Read] = []
        self._heartbeat: Heartbeat | None = None
        self._released_term = 0
        """The latest term that its leader has given up. Late heartbeats of that term show no leader."""
        # These are the times of the last sign of a leader, of the last tick, and of this node's next heartbeat.
        self._leader_contact_ms = self._ticked_ms = self._heartbeat_ms = now_ms
        # This is when the lease ends.
        self._lease_ms = -math.inf
        self._claim_ms = self._after_silence(now_ms) if replay.sequence else now_ms
        """When this node claims the next term, unless it hears from a leader first. An empty log needs no wait."""
        self._must_fetch = True
        """Whether to fetch even if `known` shows no missing message."""
        self._fetch_ms = now_ms
        """The earliest time of the next fetch. While a fetch is in flight, this is its deadline."""
        self._fetch_timeout_ms = FETCH_MS
        if last is not None and last.term == replay.term:
            self._note_activity(last, now_ms)

    # -- leadership ------------------------------------------------------------------------------

    @property
    def leader(self) -> str | None:
        """The leader's node id, or None if there is no leader or its heartbeats have stopped arriving."""
        if self.serves:
            return self.node_id
        beat = self._heartbeat
        if beat is None or beat.node_id == self.node_id or not self._is_current(beat):
            return None
        return beat.node_id

    def _is_current(self, beat: Heartbeat) -> bool:
        return beat.term == self.replay.term != self._released_term

    def has_lease(self, now_ms: int) -> bool:
        """Whether this node holds the leader lease, and so is certain to have every acknowledged entry.

        Returns False while this node is publishing any message, because NATS may deliver that message to a follower
        first.
        """
        return self.serves and self._write is None and now_ms < self._lease_ms

    def on_heartbeat(self, beat: Heartbeat, now_ms: int) -> None:
        """Handle a heartbeat. The leader also receives its own."""
        if beat.term < self.replay.term:
            return
        self._heartbeat = beat
        self.known = max(self.known, beat.sequence)
        if self._is_current(beat):
            # There is a leader, so clear the reason why this node's own attempt to become leader failed.
            if not self.serves:
                self.refusal = None
                self.is_full = False
            self._leader_contact_ms, self._claim_ms = now_ms, self._after_silence(now_ms)

    def release(self, successor: str | None, done: Done, now_ms: int) -> None:
        """End this node's term as leader, so that `successor` or any other node can take over without waiting."""
        self.propose(RecordKind.RELEASE, (successor or "").encode(), done, now_ms)
        self.serves = False

    def _after_silence(self, now_ms: int) -> int:
        return now_ms + SILENCE_MS + self._random.randrange(SPREAD_MS)

    def step_down(self) -> None:
        """Stop being the leader of this term. If a publish is in flight, its caller still learns the outcome."""
        self.serves = False
        self._supersede_queued()
        self._complete_reads(self._reads, -1)

    def _supersede_queued(self) -> None:
        while self._queue:
            self._report(self._queue.popleft(), Superseded(self.replay.term))

    # -- time ------------------------------------------------------------------------------------

    def tick(self, now_ms: int, *, listening: bool) -> None:
        """Handle timeouts, heartbeats, elections and resends.

        `listening` is false while the node is disconnected or has no space for more entries.
        """
        if not listening or now_ms - self._ticked_ms > 2 * HEARTBEAT_MS:
            # This node was paused or not listening, so it may have missed heartbeats. Wait for the next one before
            # claiming leadership.
            self._claim_ms = max(self._claim_ms, now_ms + 2 * HEARTBEAT_MS)
        self._ticked_ms = now_ms
        write = self._write
        for reads in (self._reads, [] if write is None else write.reads):
            while reads and reads[0].deadline_ms <= now_ms:
                self.actions.append(ReadIndex(reads.pop(0).done, -1))
        stalled = write is not None and now_ms - write.began_ms > STALLED_MS
        if self.serves and (stalled or now_ms - self._leader_contact_ms > CUT_OFF_MS):
            self.step_down()
        if self.serves and now_ms >= self._heartbeat_ms:
            self._send_heartbeat(now_ms)
            # NATS refused an earlier write for lack of space. Try a barrier write to see whether there is space again.
            if write is None and self.refusal is not None:
                self._begin(_BARRIER, now_ms)
        may_claim = not self.serves and now_ms >= self._claim_ms
        if may_claim and self.replay.sequence < self.required:
            may_claim = False
            self._must_fetch = True
        if not self.serves and now_ms - self._leader_contact_ms > SILENCE_MS + SPREAD_MS:
            self._heartbeat = None
        if write is None and may_claim:
            self._begin(_Proposal(RecordKind.CLAIM, self.node_id.encode()), now_ms)
        elif write is not None and now_ms >= write.resend_ms:
            self._must_fetch = True
            # A claim is repeated only while no leader is heard.
            if may_claim or write.record.kind != RecordKind.CLAIM:
                self._publish(write, now_ms)
            else:
                write.resend_ms = now_ms + SILENCE_MS
        if listening:
            self._fetch(now_ms)

    def _send_heartbeat(self, now_ms: int) -> None:
        self._heartbeat_ms = now_ms + HEARTBEAT_MS
        self.actions.append(Heartbeat(self.node_id, self.replay.term, self.replay.sequence))

    # -- appending -------------------------------------------------------------------------------

    def propose(self, kind: RecordKind, data: bytes, done: Done, now_ms: int) -> None:
        """Append `data` after everything that was proposed before. `done` gets Proposed, Superseded or DiskFull."""
        if self.serves:
            self._queue.append(_Proposal(kind, data, done))
            self._continue(now_ms)
        else:
            self.actions.append(Outcome(done, Superseded(self.replay.term)))

    def _continue(self, now_ms: int) -> None:
        if self._reads and self.has_lease(now_ms):
            self._complete_reads([read for read in self._reads if not read.confirmed], self.replay.index)
            self._reads = [read for read in self._reads if read.confirmed]
        if self._write is None and self._queue:
            self._begin(self._queue.popleft(), now_ms)

    def _begin(self, proposal: _Proposal, now_ms: int, after: _Write | None = None) -> None:
        """Publish one part of a proposal: the first part, or the next part after the earlier write `after`."""
        part, size = (0, self.part_bytes) if after is None else (after.record.part + 1, after.part_bytes)
        record = Record(
            proposal.kind,
            # A claim already belongs to the term that it begins.
            self.replay.term + (proposal.kind == RecordKind.CLAIM),
            self._new_id(),
            self.replay.last_id,
            proposal.data[part * size : (part + 1) * size],
            part,
            max(1, math.ceil(len(proposal.data) / size)),
        )
        self._write = _Write(proposal, record, size, now_ms, self._reads)
        self._reads = []
        self._publish(self._write, now_ms)

    def _publish(self, write: _Write, now_ms: int) -> None:
        write.open_attempts += 1
        write.resend_ms = now_ms + RESEND_MS + len(write.record.data) // _SLOWEST_BYTES_PER_MS
        record = write.record
        if len(record.data) > self.part_bytes:
            record = write.filler = write.filler or Record(
                RecordKind.BARRIER, record.term, self._new_id(), record.previous
            )
        self.actions.append(Publish(record, self.replay.sequence))

    def _new_id(self) -> int:
        # The ids up to `FOREIGN_ID` are reserved for purged messages and those of other programs.
        return self._random.randrange(FOREIGN_ID + 1, 2**64)

    def _in_flight(self, record_id: int) -> _Write | None:
        return self._write if self._write is not None and self._write.find(record_id) else None

    def acknowledged(self, record_id: int, sequence: int, now_ms: int) -> None:
        """Handle the response that NATS has stored a message of this node. Raises LogLost."""
        if (write := self._in_flight(record_id)) is not None:
            if sequence != self.replay.sequence + 1:
                raise LogLost(f"NATS stored entry {self.replay.sequence + 1} at sequence {sequence}")
            self.received(sequence, write.find(record_id), now_ms)

    def refused(self, record_id: int, why: Refusal, reason: str, now_ms: int) -> None:
        """Handle the failure of one attempt to publish."""
        if (write := self._in_flight(record_id)) is None:
            return
        # The attempt stays open if NATS may have stored the message despite the error.
        write.open_attempts -= why not in {"server full", "unknown"}
        write.resend_ms = min(write.resend_ms, now_ms + RETRY_MS)
        self.refusal = reason
        self.is_full = why == "full"
        if why == "sequence":
            self._must_fetch = True
            self._fetch(now_ms)
        elif why == "server full":
            # Give up leadership. Otherwise new appends would queue behind the refused record, and time out with no
            # explanation.
            self.step_down()
        elif not write.open_attempts and write.record.kind != RecordKind.CLAIM:
            # NATS has refused every attempt to publish this record, so the record cannot be stored later. It is safe to
            # report the write as failed.
            if why == "full":
                self._withdraw(write, DiskFull(f"{reason}: give JetStream more storage"), now_ms)
            elif not self.serves:
                self._withdraw(write, Superseded(self.replay.term), now_ms)

    def _withdraw(self, write: _Write, error: Exception, now_ms: int) -> None:
        self._write = None
        self._complete_reads(write.reads, -1)
        self._report(write.proposal, error)
        self._continue(now_ms)

    def _report(self, proposal: _Proposal, result: Proposed | BaseException) -> None:
        if proposal.done is not None:
            self.actions.append(Outcome(proposal.done, result))

    # -- following -------------------------------------------------------------------------------

    def received(self, sequence: int, record: Record | None, now_ms: int) -> None:
        """Handle a message from the JetStream stream. It may arrive late, early or twice. Raises LogLost."""
        replay = self.replay
        self.known = max(self.known, sequence)
        # A repeat of the last message must match it, or else the stream has lost what this node has read.
        if sequence == replay.sequence:
            replay.compare_last(record)
        if sequence != replay.sequence + 1:
            self._fetch(now_ms)
            return
        entries = replay.add(record)
        write, self._write = self._write, None
        self.refusal = None
        self.is_full = False
        # The pause between fetches is at most `RETRY_MS`, so a later time is the deadline of a fetch in flight. Extend
        # that deadline while messages keep arriving.
        if self._fetch_ms > now_ms + RETRY_MS:
            self._fetch_ms = max(self._fetch_ms, now_ms + FETCH_MS)
        of_this_term = record if record is not None and record.term == replay.term else None
        if of_this_term is not None:
            self._note_activity(of_this_term, now_ms)
            if of_this_term.kind == RecordKind.CLAIM:
                self.known = sequence  # an earlier leader may have announced messages that NATS has lost
        if write is not None and of_this_term is not None and of_this_term.id == write.record.id:
            self._stored(write, now_ms)
        elif write is not None and of_this_term is not None and self.serves and write.find(of_this_term.id):
            # The filler was stored, so the record never will be. Begin again, with smaller parts.
            self._reads[:0] = write.reads
            self._queue.appendleft(write.proposal)
        else:
            self._displaced(write, of_this_term)
        if entries:
            self.actions.append(Committed(entries))
        self._continue(now_ms)

    def _note_activity(self, record: Record, now_ms: int) -> None:
        self._leader_contact_ms, self._claim_ms = now_ms, self._after_silence(now_ms)
        if record.kind == RecordKind.RELEASE:
            self._released_term = record.term
            # The data names the successor, or is empty if any node may take over.
            if record.data in {b"", self.node_id.encode()}:
                self._claim_ms = now_ms

    def _stored(self, write: _Write, now_ms: int) -> None:
        record = write.record
        replay = self.replay
        self._lease_ms = write.began_ms + LEASE_MS
        # An entry has the index of its first part. The reads need only the entries before this one.
        self._complete_reads(write.reads, replay.sequence - 1 - record.part)
        if record.part + 1 < record.parts:
            self._begin(write.proposal, now_ms, write)
            return
        self._report(write.proposal, Proposed(replay.sequence - record.part, replay.term))
        if record.kind == RecordKind.CLAIM:
            self.serves = True
            self._send_heartbeat(now_ms)
        elif record.kind == RecordKind.RELEASE:
            # This node has just given up leadership. Delay its next attempt to lead, so that another node takes over.
            self._claim_ms = self._after_silence(now_ms) + SPREAD_MS
            self.step_down()

    def _displaced(self, write: _Write | None, record: Record | None) -> None:
        """Handle a stored message that this node is not currently publishing. Fail all pending writes.

        `record` is None if all nodes skip the message, because it is not a log record or belongs to another term.
        Otherwise this node also stops being the leader.
        """
        if write is not None:
            self._complete_reads(write.reads, -1)
            self._report(write.proposal, Superseded(self.replay.term))
        self._supersede_queued()
        if record is not None:
            self.step_down()

    def _fetch(self, now_ms: int) -> None:
        if now_ms >= self._fetch_ms and (self._must_fetch or self.known > self.replay.sequence):
            self._fetch_ms = now_ms + self._fetch_timeout_ms
            self._fetch_timeout_ms = min(2 * self._fetch_timeout_ms, FETCH_MAX_MS)
            self.actions.append(Fetch(self.replay.sequence + 1))

    def fetched(self, now_ms: int, *, more: bool) -> None:
        """Handle the end of the response to a `Fetch`. `more` means that it had entries: if so, fetch again at once."""
        self._must_fetch = more
        self._fetch_ms = now_ms + (0 if more else RETRY_MS)
        self._fetch_timeout_ms = FETCH_MS
        self._fetch(now_ms)

    # -- reads -----------------------------------------------------------------------------------

    def read(self, done: Callable[[int], None], now_ms: int, *, confirmed: bool) -> None:
        """Request a read index.

        If `confirmed` is true, the node must first prove its leadership by publishing a message after this call. If it
        is false, a valid leader lease is also enough.
        """
        if self.serves:
            self._reads.append(_Read(done, confirmed, now_ms + READ_MS))
            self._continue(now_ms)
        else:
            self.actions.append(ReadIndex(done, -1))

    @property
    def needs_barrier(self) -> bool:
        """Whether the leader must publish an extra message to confirm its leadership for waiting reads.

        No extra message is needed while another message is in flight.
        """
        return bool(self._reads) and self._write is None and self.serves

    def append_barrier(self, now_ms: int) -> None:
        """Append a no-op message that confirms leadership, if waiting reads still need one."""
        if self.needs_barrier:
            self._begin(_BARRIER, now_ms)

    def _complete_reads(self, reads: list[_Read], index: int) -> None:
        self.actions.extend(ReadIndex(read.done, index) for read in reads)
        reads.clear()
