"""Runs the Raft core: connects it to the journal, the other members and the clock.

The driver performs the work in each `shoal.raft.messages.Ready` on the event loop, but writes the journal on another
thread. A standalone node uses the same code, as a group of one voter.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final

from shoal import telemetry
from shoal.base.clock import Clock
from shoal.base.futures import resolve
from shoal.consensus.log_io import (
    LogReader,
    LogWriter,
    begin_log,
    configuration_record,
    read_start,
    write_sole_voter,
)
from shoal.consensus.pending import Proposals, ReadRequests
from shoal.consensus.ports import Log, LogWorker, NoPeers, Peers
from shoal.errors import DiskFull, NoLeader
from shoal.raft.entries import LogStart
from shoal.raft.errors import ChangeRefused, Forked, NotLeader, ProtocolViolation
from shoal.raft.log import Configuration, Member
from shoal.raft.messages import Append, AskArrived, Entry, Message, Ready, Role
from shoal.raft.node import RaftNode
from shoal.raft.retired import MARK_BYTES
from shoal.raft.state import NEVER_MS, Own, RandomSource
from shoal.store.common.ports import Proposed, Superseded

TURNS_FOR_MORE = 3
"""For how many event loop iterations the leader delays announcing a new commit index.

If new entries are proposed meanwhile, one message carries both the entries and the commit index.
"""
FULL_TRANSFER_INTERVAL_MS = 30_000
"""The minimum interval between leadership transfers caused by a full disk.

Without it, leadership would move continuously if every node's disk were full.
"""
RETRY_FULL_S = 1.0
"""The delay before retrying a write that failed because the disk was full."""
# The election timeout is `FACTOR` times a response time that `ResponseTime` takes from the last `SAMPLES` journal syncs
# and from the network. Before the first sync, it is `FIRST_MS`.
SAMPLES: Final = 64
FACTOR: Final = 10
FIRST_MS: Final = 1_000
RECENT_SYNCS: Final = 9

_log: Final = logging.getLogger("shoal.cluster")


class RaftDriver:
    """Proposes and replicates log entries, and passes the committed ones to the state machine.

    Implements shoal.store.common.ports.Consensus. `failed` is called when the log can no longer be trusted. If the
    `accepts` callback says that the node has no space for a message's entries, the message is dropped as if it were
    lost.
    """

    def __init__(
        self,
        core: RaftNode,
        log: Log,
        worker: LogWorker,
        clock: Clock,
        *,
        own: Own,
        give_reserve: Callable[[], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        self.core = core
        self.own = own
        self._log = log
        self._reader = LogReader(log)
        # `give_reserve` frees disk space that is set aside, so that a proposal with `use_reserve` fits on a full disk.
        self._writer = LogWriter(log, give_reserve)
        self._worker = worker
        self._clock = clock
        self._failed = failed
        self._loop = asyncio.get_running_loop()
        self.peers: Peers = NoPeers()
        # `take` gets committed entries. `changed` reports a new role, leader or configuration, or a full disk.
        self.take: Callable[[Sequence[Entry]], None] = lambda _: None
        self.accepts: Callable[[Sequence[Entry]], bool] = lambda _: True
        self.changed: Callable[[], None] = lambda: None
        self.behind: Callable[[str], None] = lambda _: None
        """Called with the leader's id if this node is too far behind to catch up from the log."""
        self.forked: Callable[[str], None] = lambda _: None
        """Called with the id of a node whose entries contradict the committed ones here."""
        self.response_time = ResponseTime()
        self._last_command = (0, 0)
        """The term and the index of the last command that this node proposed."""
        self._proposals = Proposals()
        self._reads = ReadRequests(self._ask_read)
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = NEVER_MS
        self._processing_scheduled = False
        self._stopped = False
        self._announcing = False
        self._next_full_transfer_ms = -NEVER_MS
        self._is_replacing_core = False
        """True while `become_sole_voter` replaces `core`. Actions that the old `core` requested are then skipped."""
        # This is the state that `_process_ready` has last reported through `changed`.
        self._seen: tuple[Role, str | None, int, bool] | None = None
        self._left: asyncio.Future[None] | None = None
        """The future on which `resign` waits until this node is no longer the leader."""
        self.disk_full = False
        """Whether the disk has no space for the entries that the leader sent."""

    # -- shoal.store.common.ports.Consensus -------------------------------------------------------------

    @property
    def role(self) -> str:
        """This node's Raft role, or "witness" or "learner" if the configuration assigns the node one of those roles."""
        if self.core.is_witness:
            return "witness"
        member = self.core.configuration.find(self.own.node_id)
        if self.core.role != "leader" and member is not None and not member.voter:
            return "learner"
        return self.core.role

    @property
    def term(self) -> int:
        """The current term."""
        return self.core.term

    @property
    def commit_index(self) -> int:
        """The index of the last entry that this node knows to be committed."""
        return self.core.log.commit

    @property
    def leader(self) -> str | None:
        """The node id of the leader, as far as this node knows."""
        return self.core.leader

    @property
    def serves(self) -> bool:
        """Whether this node accepts proposals."""
        return self.core.serves

    @property
    def has_lease(self) -> bool:
        """Always true: a Raft leader needs no lease, because it steps down when it loses contact with a quorum."""
        return True

    @property
    def configuration(self) -> Configuration:
        """The latest configuration in the log, which is in force even before it is committed."""
        return self.core.configuration

    @property
    def is_alone(self) -> bool:
        """Whether this node is the only voter."""
        return self.core.is_alone

    @property
    def is_witness(self) -> bool:
        """Whether the configuration makes this node a witness."""
        return self.core.is_witness

    @property
    def durable_index(self) -> int:
        """The index of the last committed entry that is synced to this node's journal."""
        return min(self.core.log.commit, self.core.log.durable)

    @property
    def replicated_index(self) -> int:
        """The highest index that all members with databases have stored, as far as this node knows."""
        return self.core.replicated

    def dropped(self, first_index: int) -> None:
        """Note that the journal now begins at `first_index`.

        A member that needs earlier entries gets a Raft snapshot.
        """
        self.core.dropped(first_index)

    def propose(
        self, payload: bytes, done: Callable[[Proposed | BaseException], None], *, use_reserve: bool = False
    ) -> None:
        """Propose one entry, and call `done` with the outcome. Only then may the next one be proposed.

        If the entry does not fit into the current journal segment, disk space is reserved before the entry is proposed.
        """
        if self._log.fits(len(payload)):
            self._propose(payload, done)
            return

        def finish(outcome: object) -> None:
            if isinstance(outcome, DiskFull) and self.transfer_if_full():
                # The term 0 says that the entry never reached the log.
                done(Superseded(0))
            elif isinstance(outcome, BaseException):
                done(outcome)
            else:
                self._propose(payload, done)

        self._worker.submit(
            partial(self._writer.reserve_space, len(payload), use_reserve=use_reserve), finish
        )

    def _propose(self, payload: bytes, done: Callable[[Proposed | BaseException], None]) -> None:
        core = self.core
        if not core.serves:
            self._loop.call_soon(done, Superseded(0))
            return
        term = core.term
        # The last command of this term must be committed first, because after a restart `read_start` takes each command
        # as proof that the previous one was committed. The comparison is false for a command of an older term.
        if self._last_command > (term, core.log.commit):
            self._fail(ProtocolViolation("a command was proposed before the previous one was committed"))
            return
        index = core.propose(payload, self._clock.monotonic_ms())
        self._last_command = term, index
        self._proposals.add(index, term, done)
        self._process_ready()

    # -- messages --------------------------------------------------------------------------------

    def receive(self, node_id: str, message: Message) -> None:
        """Pass a message from an authenticated member to the Raft core, and schedule the resulting work."""
        if isinstance(message, Append) and not self.accepts(message.entries):
            return
        try:
            self.core.step(node_id, message, self._clock.monotonic_ms())
        except Forked:
            self.core.step_down()
            self.forked(node_id)
        # This includes ProtocolViolation. The core is in a state that Raft rules out, so the node must stop.
        except AssertionError as error:
            self._fail(error)
            return
        self._schedule_processing()

    def send_bulk(self, node_id: str, value: Any) -> bool:
        """Send a large value to a node, with lower priority than Raft messages. Returns False if it was dropped."""
        return self.peers.send(node_id, value, bulk=True)

    def lost(self, node_id: str) -> None:
        """Report that the process of a member has ended."""
        self.core.leader_lost(node_id, self._clock.monotonic_ms())
        self._schedule_processing()

    # -- reads -----------------------------------------------------------------------------------

    async def read_index(self, *, confirmed: bool) -> int:
        """Return the log index that must be applied before a read is served (Raft's ReadIndex).

        Reads in the same event loop iteration share one request. Raises NoLeader if no leader can respond now.
        """
        return await self._reads.index(confirmed=confirmed)

    def _ask_read(self, read_id: int, confirmed: bool) -> None:  # noqa: FBT001 - a callback
        if self._stopped:
            # The index -1 makes the read fail with NoLeader.
            self._reads.complete(read_id, -1)
            return
        self.core.read_index(read_id, self._clock.monotonic_ms(), confirmed=confirmed)
        self._process_ready()

    # -- members ---------------------------------------------------------------------------------

    async def change(self, configuration: Configuration) -> int:
        """Propose a configuration, and return its index when it is committed. Raises NoLeader, ChangeRefused."""
        future: asyncio.Future[Proposed | BaseException] = self._loop.create_future()
        try:
            index = self.core.propose_configuration(configuration, self._clock.monotonic_ms())
        except NotLeader as error:
            raise NoLeader(str(error), leader=error.leader) from error
        self._proposals.add(index, self.core.term, partial(resolve, future))
        self._process_ready()
        outcome = await future
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome.index

    def transfer(self, target: str | None) -> str:
        """Start a leadership transfer, and return the node id of the target. Raises NoLeader, ChangeRefused."""
        try:
            chosen = self.core.transfer(target, self._clock.monotonic_ms())
        except NotLeader as error:
            raise NoLeader(str(error), leader=error.leader) from error
        self._process_ready()
        return chosen

    def transfer_if_full(self) -> bool:
        """Try to transfer leadership because this node's disk is full. Return whether a transfer started.

        At most one transfer starts every `FULL_TRANSFER_INTERVAL_MS`.
        """
        now_ms = self._clock.monotonic_ms()
        if now_ms < self._next_full_transfer_ms:
            return False
        try:
            self.transfer(None)
        except (NoLeader, ChangeRefused):
            return False
        _log.warning("this node gives up the leadership, because its disk is full")
        self._next_full_transfer_ms = now_ms + FULL_TRANSFER_INTERVAL_MS
        return True

    def step_down(self) -> None:
        """Give up leadership without a successor, if this node is the leader."""
        if self.core.role == "leader":
            self.core.step_down()
            self._process_ready()

    def commit_tail(self) -> None:
        """Apply the uncommitted commands. This is safe only on a node that can never have a leader again."""
        self.core.commit_tail()
        self._process_ready()

    async def resign(self, timeout_s: float) -> None:
        """Transfer leadership before a shutdown, if this node is the leader and another member can take over."""
        try:
            self.transfer(None)
        except (NoLeader, ChangeRefused):
            return
        self._left = self._loop.create_future()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._left

    # -- carrying out the core's work ------------------------------------------------------------

    def start(self) -> None:
        """Process the Raft core's initial `Ready`, and start the timer."""
        self._process_ready()

    async def begin_group(self, members: Sequence[Member], random: RandomSource) -> None:
        """Write a new cluster's first configuration, unless the log already has entries. Raises OSError, DiskFull."""
        done: asyncio.Future[object] = self._loop.create_future()
        self._worker.submit(partial(begin_log, self._log, members), partial(resolve, done))
        outcome = await done
        if isinstance(outcome, BaseException):
            raise outcome
        if outcome and not self._stopped:
            kind, index, term, data = configuration_record(Configuration(tuple(members)))
            entry = Entry(index, term, int(kind), data)
            # The log begins and ends at index 1, with this configuration, and nothing is applied yet.
            start = LogStart(1, 0, self._log.terms, 1, [entry], self._log.configurations, 0)
            self._replace_core(start, random)
            self._process_ready()

    async def become_sole_voter(self, random: RandomSource) -> None:
        """Recover from a permanent loss of quorum by making this node the only voter, with its current log.

        Any committed entries that are missing from that log are lost. The event history therefore gets a new id, so
        that clients can notice. Raises OSError, DiskFull.
        """
        self._is_replacing_core = True
        before = self.core
        done: asyncio.Future[LogStart | BaseException] = self._loop.create_future()
        random_bytes = random.getrandbits(8 * MARK_BYTES).to_bytes(MARK_BYTES)
        write = partial(self._write_sole_voter, before.term, before.log.delivered, random_bytes)
        self._worker.submit(write, partial(resolve, done))
        outcome = await done
        self._is_replacing_core = False
        if isinstance(outcome, BaseException):
            self._fail(outcome)
            raise outcome
        self._replace_core(outcome, random)
        self._reads.fail_all()
        self._process_ready()

    def _replace_core(self, start: LogStart, random: RandomSource) -> None:
        state = self._log.hard_state
        now_ms = self._clock.monotonic_ms()
        next_term = self.core.next_term
        self.core = RaftNode(self.own, start, state, random=random, now_ms=now_ms, next_term=next_term)

    def _write_sole_voter(self, term: int, delivered: int, random_bytes: bytes) -> LogStart:
        """Write the single-voter configuration, and return the log state for the new Raft core.

        Runs on the journal's thread, after all writes that the old core requested.
        """
        write_sole_voter(self._log, self.own, term, random_bytes)
        return read_start(self._log, delivered)

    def stop(self) -> None:
        """Stop all work. Pending reads fail, and pending proposals get no result."""
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()
        self._reads.fail_all()

    def _schedule_processing(self) -> None:
        if not self._processing_scheduled:
            self._processing_scheduled = True
            self._loop.call_soon(self._process_ready)

    def _process_ready(self) -> None:
        self._processing_scheduled = False
        if self._stopped or self._is_replacing_core:
            return
        while (ready := self.core.ready()) is not None:
            self._carry_out(ready)
        self._set_timer()
        core = self.core
        if not self._announcing and core.has_commit_to_announce:
            self._announcing = True
            self._loop.call_soon(self._announce_commit, TURNS_FOR_MORE)
        seen = (core.role, core.leader, core.log.configuration_index, core.serves)
        if seen != self._seen:
            self._seen = seen
            if self._left is not None and core.role != "leader":
                resolve(self._left, None)
            self.changed()

    def _announce_commit(self, turns: int) -> None:
        # Delay the announcement by `turns` event loop iterations. If entries are sent in that time, they carry the
        # commit index and no separate message is needed.
        if turns:
            self._loop.call_soon(self._announce_commit, turns - 1)
            return
        self._announcing = False
        if not self._stopped:
            self.core.announce_commit(self._clock.monotonic_ms())
            self._process_ready()

    def _carry_out(self, ready: Ready) -> None:
        send = self.peers.send
        for node_id, message in ready.messages:
            is_bulk = isinstance(message, AskArrived) or bool(getattr(message, "entries", None))
            send(node_id, message, bulk=is_bulk)
        if ready.must_persist:
            self._worker.submit(
                partial(self._writer.persist, ready), partial(self._persisted, self.core, ready)
            )
        if ready.committed:
            self._proposals.dispatch(ready.committed, self.take)
        for state in ready.reads:
            self._reads.complete(state.read_id, state.index)
        # The core asks for entries from the journal, in order to send them to these members.
        for node_id, index in ready.fetch:
            self._worker.submit(partial(self._reader.read, index), partial(self._fetched, node_id))
        if ready.behind is not None:
            self.behind(ready.behind)

    # -- the journal -----------------------------------------------------------------------------

    def _persisted(self, core: RaftNode, ready: Ready, outcome: object) -> None:
        """Continue after a journal write. `outcome` is the duration of the sync in nanoseconds, or an exception."""
        if self._stopped or self._is_replacing_core or core is not self.core:
            return
        if isinstance(outcome, DiskFull):
            # The disk is full, so nothing was written. The other members continue, and this node retries the write
            # later.
            if not self.disk_full:
                self.disk_full = True
                self.changed()
            self._loop.call_later(RETRY_FULL_S, self._persist_again, core, ready)
            return
        if not isinstance(outcome, int):
            self._fail(outcome if isinstance(outcome, BaseException) else RuntimeError(repr(outcome)))
            return
        self.disk_full = False
        self.response_time.synced(outcome / 1e6)
        if ready.entries and telemetry.enabled(telemetry.JOURNAL_SYNCED):
            size = sum(len(entry.data) for entry in ready.entries)
            telemetry.emit(telemetry.JOURNAL_SYNCED, {"duration": outcome, "size_bytes": size}, {})
        # These messages may be sent only now that the write is durable.
        for node_id, message in ready.after:
            self.peers.send(node_id, message)
        core.advance(ready, self._clock.monotonic_ms())
        self._process_ready()

    def _persist_again(self, core: RaftNode, ready: Ready) -> None:
        # Postpone this journal write while `become_sole_voter` writes a new Raft configuration. The write must not end
        # up after that configuration in the journal.
        if self._is_replacing_core:
            self._loop.call_later(RETRY_FULL_S, self._persist_again, core, ready)
        elif not self._stopped and core is self.core:
            self._worker.submit(partial(self._writer.persist, ready), partial(self._persisted, core, ready))

    def _fetched(self, node_id: str, outcome: object) -> None:
        if isinstance(outcome, list):
            self.core.fetched(node_id, outcome, self._clock.monotonic_ms())
            self._process_ready()
        else:
            self._fail(outcome if isinstance(outcome, BaseException) else RuntimeError(repr(outcome)))

    # -- time ------------------------------------------------------------------------------------

    def _set_timer(self) -> None:
        due_ms = self.core.deadline_ms()
        if due_ms >= self._timer_ms:
            return  # the existing timer fires early enough, and will check the deadline again
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._timer_ms = due_ms
        if due_ms < NEVER_MS:
            delay_ms = max(0, due_ms - self._clock.monotonic_ms())
            self._timer = self._loop.call_later(delay_ms / 1_000, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_ms = NEVER_MS
        now_ms = self._clock.monotonic_ms()
        self._reader.release_if_idle()
        # Update the election timeout here, whether or not the deadline has passed. A follower that receives regular
        # heartbeats never reaches its deadline.
        self.core.set_preferred_timeout(self.response_time.election_timeout_ms)
        if self.core.deadline_ms() <= now_ms:
            served = self.core.serves
            stalled = self.core.stalled(now_ms)
            stall_ms = self.core.stall_ms
            self.core.handle_deadline(now_ms)
            if served and not self.core.serves:
                _log.warning(
                    "this node gives up the leadership, because %s for %d ms",
                    "its disk has not finished a write" if stalled else "no quorum has responded",
                    stall_ms if stalled else self.core.timeout_ms,
                )
        self._process_ready()

    def _fail(self, error: BaseException) -> None:
        self.stop()
        self._failed(error)


class ResponseTime:
    """Derives this member's election timeout from its journal sync times and network round-trip times."""

    def __init__(self) -> None:
        self._syncs: deque[float] = deque(maxlen=SAMPLES)
        self.trip_ms = 0.0
        """The usual round-trip time to the slowest peer."""

    def synced(self, ms: float) -> None:
        """Record how long a journal write took."""
        self._syncs.append(ms)

    @property
    def usual_sync_ms(self) -> float:
        """Return the time that most of the last `RECENT_SYNCS` syncs have taken at least, or 0 at first."""
        slowest_first = sorted(islice(reversed(self._syncs), RECENT_SYNCS), reverse=True)
        return max(slowest_first[RECENT_SYNCS // 2 :], default=0.0)

    @property
    def election_timeout_ms(self) -> int:
        """Return ten times the round-trip time or ten times the journal sync time, whichever is longer.

        The second-slowest of the recent syncs is used, so that a single stall does not raise the timeout.
        """
        if not self._syncs:
            return FIRST_MS
        sync_ms = min(sorted(self._syncs)[-2:])
        return round(FACTOR * max(sync_ms, self.trip_ms))
