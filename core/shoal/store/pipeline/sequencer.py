"""The sequencer batches commands into log entries, and applies committed entries in order.

Only one entry is processed at a time, so all earlier entries are applied by the time a new one is proposed. While an
entry is synced to disk, commands are collected for the next entry (group commit). A follower forwards its commands to
the leader.

The entry that is being processed is `_in_flight`. It takes these steps, which callbacks connect:

1. `_turn` chooses it. A committed entry of another node comes first (`_begin`). Otherwise the commands that `submit`
   has queued become a new entry (`_propose`).
2. The entry waits until the log has committed it (`_on_proposed`), and until its *needs* have been read
   (`_on_fetched`). These are what the decision must know from SQLite, such as the versions of streams. Another node's
   entry also waits for the search that checks its append conditions (`_search`).
3. `_decide_when_ready` has the `Decider` apply the entry in memory and answer the callers, and schedules the next turn.
4. Later, a *flush* passes several applied entries to the thread that writes SQLite, which reports back to `committed`.

While callers wait, a timer (`_sweep`) fails the commands whose deadline has passed. A committed entry is never skipped:
if it cannot be applied, the sequencer stops for good (`_fail`).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from shoal.base.clock import Clock
from shoal.base.timeouts import STORE_MS
from shoal.errors import DatabaseCorrupt, DiskFull, NotFound, ShuttingDown, StateDiverged, Timeout
from shoal.model.machine.commands import (
    Append,
    CatalogCommand,
    CodecError,
    Command,
    DropStore,
    Proposal,
    encode,
)
from shoal.model.time.event_time import EventTime
from shoal.raft.messages import Entry
from shoal.store.common.loop import Loop, Timer
from shoal.store.common.ports import Applier, Consensus, Fetcher, Proposed, ReadSet, Superseded
from shoal.store.pipeline.audit_log import AuditLog
from shoal.store.pipeline.command_queue import SWEEP_MS, CommandQueue, unknown_outcome
from shoal.store.pipeline.condition_search import Conditions, look_up
from shoal.store.pipeline.decider import Decidable, Decider, committed_entry, size_of
from shoal.store.pipeline.forwarding import Forwarding, FromFollowers, Refused
from shoal.store.pipeline.lanes import Guard, Lanes, Pending
from shoal.store.pipeline.linger import Linger
from shoal.store.pipeline.proposal import InFlight, make_proposal, needs_space, storable

BACKLOG_HIGH = 4_000
"""No entry is begun while more rows than this wait for the writer. `resume` is called when it has caught up."""
LANE_LIMIT = 1_000_000
COMMITTED_BYTES = 16 * 1024 * 1024
LATE_FLUSH_MS = 1_000
"""How long a node batches applied entries before it passes them to the writer thread.

Until then, reads are served from memory.
"""

TRANSFER_GAP_MS = 2_000
"""The pause between two messages of one command on a slow link, as between its forwarding and its log entry."""


class Committed:
    """A queue of committed entries that other nodes proposed and that this node has yet to apply.

    Its size is limited to `COMMITTED_BYTES`.
    """

    def __init__(self) -> None:
        self._entries: deque[Entry] = deque()
        self._bytes = 0

    def __bool__(self) -> bool:
        """Whether there are entries in the queue."""
        return bool(self._entries)

    @property
    def next_index(self) -> int:
        """The index of the first entry. Raises IndexError if there is none."""
        return self._entries[0].index

    @property
    def is_full(self) -> bool:
        """Whether the queue has reached its memory limit."""
        return self._bytes >= COMMITTED_BYTES

    def add(self, entries: Sequence[Entry]) -> None:
        """Add entries at the end of the queue."""
        self._entries.extend(entries)
        self._bytes += sum(map(size_of, entries))

    def take(self) -> Entry:
        """Remove and return the first entry."""
        entry = self._entries.popleft()
        self._bytes -= size_of(entry)
        return entry


class Sequencer:
    """Accepts commands on the event loop, and responds to them in the order of the log."""

    def __init__(
        self,
        *,
        consensus: Consensus,
        applier: Applier,
        fetcher: Fetcher,
        clock: Clock,
        event_time: EventTime,
        forwarding: Forwarding,
        failed: Callable[[BaseException], None],
        refuse: Callable[[str, Refused], object] = lambda _node_id, _refused: None,
        is_transferring: Callable[[], bool] = lambda: False,
        repairs_itself: Callable[[], bool] = lambda: True,
        is_damaged: Callable[[], bool] = lambda: False,
        damage_advice: Callable[[], str] = str,
        loop: Loop | None = None,
        lingers: bool = False,
    ) -> None:
        self._consensus = consensus
        self._applier = applier
        self._fetcher = fetcher
        self._clock = clock
        self._event_time = event_time
        self._forwarding = forwarding
        self._is_transferring = is_transferring
        """Tells whether a large message is on its way between this node and another member."""
        self._transfer_ends_ms = self._swept_ms = 0
        self._failed = failed
        self.loop: Loop = loop or asyncio.get_running_loop()
        self.decider = Decider(applier)
        self.audit_log = AuditLog(self.loop)
        self.decider.audit = self.audit_log.decided
        """The in-memory state machine: the state of each store, plus the last applied index and term."""
        self._turn_scheduled = self._flush_scheduled = False
        self._sweep_timer: Timer | None = None
        self.committed_entries = Committed()
        self._in_flight: InFlight | None = None
        self._backlog_since_ms: int | None = None
        """Since when no entry is begun, because too many rows wait for the writer."""
        self._closing = self._broken = False
        self._idle = asyncio.Event()
        self._idle.set()
        self._moved = asyncio.Event()
        """Wakes `wait_applied` when an entry has been applied, or the sequencer has failed."""
        self._tasks: set[asyncio.Task[None]] = set()
        lanes = Lanes()
        conditions = Conditions(
            consensus, self.decider.stores, fetcher, lanes, self._wake, self.wait_applied, self.loop
        )
        self._queue = CommandQueue(
            consensus, clock, lanes, conditions, forwarding, self.decider, self._wake, self.loop
        )
        self.allowance = self._queue.allowance
        self._linger = Linger(self.loop, lanes, self._wake) if lingers else None
        """Delays an entry briefly, so that the callers of the previous one can add their next commands to it.

        It is None in a store whose timers follow a fake clock, where an append would wait until the test moves it.
        """
        self.followers = FromFollowers(consensus, clock, self._queue_forwarded, refuse)
        """Accepts the commands that followers forward."""
        self.decider.catalog_changed = self._on_catalog
        self.catalog_changed: Callable[[CatalogCommand], None] = lambda _command: None
        """Called for each applied command that changes the list of stores or the access tokens."""
        self.term_began: Callable[[], None] = lambda: None
        """Called when the first entry of a term has been applied."""
        self.disk_full: DiskFull | None = None
        """The error with which appends are refused while the disk is full, or None if there is space."""
        self._repairs_itself = repairs_itself
        """Tells whether the node could replace damaged databases.

        If not, an entry's data is fetched before the entry is proposed, instead of meanwhile. An entry that is in the
        log but cannot be decided would stop such a node for good.
        """
        self._is_damaged = is_damaged
        self._damage_advice = damage_advice

    def _on_catalog(self, command: CatalogCommand) -> None:
        if isinstance(command, DropStore):
            self._queue.lanes.drop_store(command.store)
        self.catalog_changed(command)

    # -- accepting commands ----------------------------------------------------------------------

    def submit(
        self,
        command: Command,
        size: int,
        *,
        lane: int = 0,
        lane_limit: int = LANE_LIMIT,
        timeout_ms: int = STORE_MS,
        as_of: int | None = None,
        guard: Guard | None = None,
    ) -> asyncio.Future[Any]:
        """Queue a command, and return a future for its result. Raises TooBusy, ShuttingDown, NotFound, DiskFull."""
        if self._closing:
            raise ShuttingDown("the store is closing")
        store = command.store
        if store not in self.decider.stores and not isinstance(command, CatalogCommand):
            raise NotFound(f"store {store!r} does not exist", store=store)
        # `serves` says that this node is the leader and ready to propose. A forwarded command is checked by the leader.
        if self.disk_full is not None and self._consensus.serves:
            self._require_space(command)
        future: asyncio.Future[Any] = self.loop.create_future()
        deadline_ms = self._clock.monotonic_ms() + timeout_ms
        pending = Pending(
            command,
            size,
            deadline_ms,
            future,
            lane,
            is_total=timeout_ms != STORE_MS,
            as_of=as_of,
            guard=guard,
        )
        self._queue.put(pending, lane_limit)
        if self._sweep_timer is None:
            self._keep_sweeping()
        return future

    def _require_space(self, command: Command) -> None:
        if self.disk_full is not None and needs_space(command):
            self.decider.counters.refused += 1
            cause = f". A damaged node frees no space. {self._damage_advice()}" if self._is_damaged() else ""
            raise DiskFull(self.disk_full.detail + cause)

    @property
    def waiting(self) -> int:
        """The number of queued commands, including appends that wait for a database search to check their condition."""
        return self._queue.lanes.waiting

    @property
    def _busy(self) -> bool:
        """Whether an entry is being processed, or any caller is waiting for a response."""
        in_flight = self._in_flight
        # This node's own entry stops counting once all its callers have had a response, such as a timeout.
        deciding = in_flight is not None and not (
            in_flight.own and all(pending.future.done() for pending in in_flight.waiting)
        )
        return deciding or self.waiting > 0 or self._forwarding.waiting > 0

    def _wake(self) -> None:
        if not self._turn_scheduled and self._in_flight is None:
            self._turn_scheduled = True
            self.loop.call_soon(self._turn)

    def resume(self) -> None:
        """Resume processing. Called when the writer thread has caught up, or when the leader may have changed."""
        self._wake()

    @property
    def waits_for_link(self) -> bool:
        """Whether commands are slow because a large message is on its way between members."""
        return self._consensus.leader is not None and self._clock.monotonic_ms() < self._transfer_ends_ms

    @property
    def database_wait_ms(self) -> int:
        """How long the next entry has been waiting for SQLite, either to write earlier entries or to read."""
        in_flight = self._in_flight
        if in_flight is not None and in_flight.own and in_flight.fetched is None:
            return self._clock.monotonic_ms() - in_flight.began_ms
        return 0 if self._backlog_since_ms is None else self._clock.monotonic_ms() - self._backlog_since_ms

    def _keep_sweeping(self) -> None:
        if self._sweep_timer is None:
            self._swept_ms = self._clock.monotonic_ms()
            self._sweep_timer = self.loop.call_later(SWEEP_MS / 1_000, self._sweep)

    def expire(self, now: float) -> None:
        """Fail the commands whose deadline has passed. A command that was already proposed may still be applied."""
        for pending in () if self._in_flight is None else self._in_flight.waiting:
            if pending.deadline_ms <= now:
                pending.fail(unknown_outcome())
        self._queue.expire(now)

    def _sweep(self) -> None:
        now = self._clock.monotonic_ms()
        if self._is_transferring():
            self._transfer_ends_ms = now + TRANSFER_GAP_MS
        if self.waits_for_link:
            # A default time limit does not run while a slow link is working on this command or an earlier one.
            in_flight = () if self._in_flight is None else self._in_flight.waiting
            for pending in (*in_flight, *self._queue.lanes, *self._forwarding):
                pending.deadline_ms += 0 if pending.is_total else now - self._swept_ms
            self._forwarding.postpone_resends(now)
        self.expire(now)
        self._queue.retry(now)
        self._sweep_timer = None
        if self._busy:
            self._keep_sweeping()
        else:
            self._idle.set()

    # -- one turn of the event loop --------------------------------------------------------------

    def _turn(self) -> None:
        self._turn_scheduled = False
        if self._in_flight is not None or self._broken:
            return
        if self._applier.backlog > BACKLOG_HIGH:
            if self._backlog_since_ms is None:
                self._backlog_since_ms = self._clock.monotonic_ms()
            self.decider.flush()
            return
        self._backlog_since_ms = None
        if self.committed_entries:
            # Pass a full batch to the SQLite writer now. A node that is catching up may never become idle, so the flush
            # below might not run.
            if self.decider.has_full_batch:
                self.decider.flush()
            self._begin(self.committed_entries.take())
            return
        if self._linger is not None and self._linger.holds():
            return
        batch = self._queue.take()
        if batch:
            self._idle.clear()
            self._propose(batch, use_reserve=False)
        elif not self._busy:
            self._idle.set()
            if self._sweep_timer is not None:  # It would wake an idle node once more after each command.
                self._sweep_timer.cancel()
                self._sweep_timer = None
        if self.decider.has_full_batch:
            self.decider.flush()
        elif not batch and not self._flush_scheduled:
            # Flush later, so that one flush covers several entries. Even under load, a follower is idle after every
            # entry, and so is a leader with one writer. Waking the writer thread each time would cost much CPU time.
            self._flush_scheduled = True
            self.loop.call_later(LATE_FLUSH_MS / 1_000, self._flush_late)

    def _flush_late(self) -> None:
        self._flush_scheduled = False
        if not self._closing:
            self.decider.flush()

    def _propose(self, batch: list[Pending], *, use_reserve: bool) -> None:
        is_damaged = self._is_damaged()
        proposal = make_proposal(batch, self.decider, self._clock, self._event_time, is_damaged=is_damaged)
        try:
            payload = encode(proposal)
            # A damaged node also reads the streams' heads that it has in memory, to learn whether their rows in SQLite
            # can still be written to.
            needs = self.decider.needs(proposal.commands, all_heads=is_damaged)
        except Exception:  # noqa: BLE001 - a defect; `storable` finds the command that caused it
            self._propose_storable(batch, use_reserve=use_reserve)
            return
        # A forwarded command needs no result here. The follower that sent it computes the result when it applies the
        # entry.
        futures = [p.future if p.origin is None else None for p in batch]
        added = [None] * (len(proposal.commands) - len(batch))
        checked = [p.checked for p in batch]
        entry = Decidable(proposal, len(payload), [*futures, *added], [*checked, *added])
        in_flight = self._in_flight = InFlight(entry, batch, own=True, fetched=None if needs else {})
        in_flight.began_ms = self._clock.monotonic_ms()
        propose = partial(
            self._consensus.propose, payload, partial(self._on_proposed, in_flight), use_reserve=use_reserve
        )
        if needs and not self._repairs_itself():
            self._fetcher.fetch(needs, partial(self._on_fetched_first, in_flight, propose))
            return
        propose()
        if needs:
            self._fetcher.fetch(needs, partial(self._on_fetched, in_flight))

    def _on_fetched_first(
        self, in_flight: InFlight, propose: Callable[[], None], outcome: dict[str, ReadSet] | BaseException
    ) -> None:
        """Propose an entry whose data has been fetched. After damage, halve the batch to find the command to refuse."""
        batch = list(in_flight.waiting)
        if self._broken or (self._closing and not self._busy):
            return
        if isinstance(outcome, BaseException) and not isinstance(outcome, DatabaseCorrupt):
            self._fail(outcome)
        elif not self._may_propose_again(batch):
            self._in_flight = None
            self._queue.lanes.put_back(batch)
            self._wake()
        elif not isinstance(outcome, DatabaseCorrupt):
            in_flight.fetched = outcome
            propose()
        elif half := len(batch) // 2:
            self._in_flight = None
            self._queue.lanes.put_back(batch[half:])
            self._propose(batch[:half], use_reserve=False)
        else:
            self._in_flight = None
            batch[0].fail(outcome)
            self.decider.counters.refused += 1
            self._wake()

    def _propose_storable(self, batch: list[Pending], *, use_reserve: bool) -> None:
        """Propose a batch without the commands that cannot be stored, so that they do not make the others fail."""
        good = storable(batch, self.decider)
        # Proposing the batch failed, yet every command in it is valid. Dropping commands cannot help, so stop the node.
        if len(good) == len(batch):
            # The batch has left the queues, so `abort` finds its callers only through `_in_flight`.
            self._in_flight = InFlight(Decidable(Proposal(0, 0, []), 0, [], []), batch, own=True)
            self._fail(RuntimeError("an entry cannot be proposed, although each of its commands is valid"))
        elif good:
            self._propose(good, use_reserve=use_reserve)
        else:
            self._wake()

    # -- committed entries of other nodes --------------------------------------------------------

    def take(self, entries: Sequence[Entry]) -> None:
        """Accept committed entries that other nodes proposed, in the order of the log."""
        self.committed_entries.add(entries)
        self._idle.clear()
        self._wake()

    def _begin(self, entry: Entry) -> None:
        """Start processing a committed entry: read the data that it needs from the database, and then apply it."""
        try:
            decidable, waiting = committed_entry(entry, self._forwarding.take_applied)
        except CodecError as error:
            self._fail(RuntimeError(f"log entry {entry.index}: {error}. Install the release that wrote it"))
            return
        needs = self.decider.needs(decidable.proposal.commands)
        in_flight = self._in_flight = InFlight(decidable, waiting, own=False, fetched=None if needs else {})
        in_flight.proposed = Proposed(entry.index, entry.term)
        if [c for c in decidable.proposal.commands if isinstance(c, Append) and c.condition is not None]:
            in_flight.searching = True
            task = self.loop.create_task(self._search(in_flight))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        if needs:
            self._fetcher.fetch(needs, partial(self._on_fetched, in_flight))
        self._decide_when_ready(in_flight)

    async def _search(self, in_flight: InFlight) -> None:
        """Search the database for events that match the append conditions in a log entry, before applying it."""
        try:
            for place, command in enumerate(in_flight.entry.proposal.commands):
                if isinstance(command, Append) and command.condition is not None:
                    in_flight.entry.checked[place] = await look_up(
                        self.decider.stores, self._fetcher, command
                    )
        except Exception as error:  # noqa: BLE001 - a member that cannot apply a committed entry must stop
            self._fail(error)
            return
        in_flight.searching = False
        self._decide_when_ready(in_flight)

    # -- between nodes ---------------------------------------------------------------------------

    def _queue_forwarded(self, pending: Pending) -> None:
        if self._closing:
            raise ShuttingDown("the leader is shutting down")
        self._require_space(pending.command)
        self._queue.put(pending, LANE_LIMIT)
        self._keep_sweeping()

    def connection_broke(self) -> None:
        """Handle a broken connection to the leader: commands forwarded on it may be lost, so they are resent."""
        self._forwarding.connection_broke()

    def receive_refusal(self, refused: Refused) -> None:
        """Handle the leader's refusal of a command from this node."""
        self._queue.receive_refusal(refused)

    # -- deciding --------------------------------------------------------------------------------

    def _on_proposed(self, in_flight: InFlight, outcome: Proposed | BaseException) -> None:
        in_flight.proposed = outcome
        self._decide_when_ready(in_flight)

    def _on_fetched(self, in_flight: InFlight, outcome: dict[str, ReadSet] | BaseException) -> None:
        in_flight.fetched = outcome
        self._decide_when_ready(in_flight)

    def _decide_when_ready(self, in_flight: InFlight) -> None:
        proposed = in_flight.proposed
        fetched = in_flight.fetched
        if proposed is None or fetched is None or in_flight.searching or self._broken:
            return
        # In both cases the entry will never be applied. `Superseded` means that a change of leader has discarded it.
        if isinstance(proposed, (DiskFull, Superseded)):
            self._in_flight = None
            self._requeue(list(in_flight.waiting), proposed)
            return
        if isinstance(proposed, BaseException):
            self._fail(proposed)
            return
        if isinstance(fetched, BaseException):
            self._fail(fetched)
            return
        begins_term = proposed.term > self.decider.applied_term
        try:
            self._decide_preceding(proposed.index)
            self.decider.decide(proposed, in_flight.entry, fetched, own=in_flight.own)
        except Exception as error:  # This is a bug. The state may be partly updated, so the node must stop.
            self._fail(error)
            # A state that differs from the leader's has its own report. Anything else is raised for its traceback.
            if isinstance(error, StateDiverged):
                return
            raise
        self._in_flight = None
        if begins_term:
            # No entry of an earlier term can follow now, so what was forwarded then and has no result is safe to
            # repeat.
            self._queue.lanes.put_back(self._forwarding.take_unapplied(proposed.term))
            self.term_began()
        if in_flight.own and self._linger is not None:
            self._linger.committed(len(in_flight.waiting), self._clock.monotonic_ms() - in_flight.began_ms)
        self._moved.set()
        self.decider.forget()
        self._wake()

    def _decide_preceding(self, index: int) -> None:
        """Apply the committed entries that precede entry `index`, such as a membership change."""
        # These got into the log just before this node's own entry. A leader proposes its commands one entry at a time,
        # so these have none, and need nothing from SQLite.
        while self.committed_entries and self.committed_entries.next_index < index:
            entry = self.committed_entries.take()
            decidable, _ = committed_entry(entry, self._forwarding.take_applied)
            self.decider.decide(Proposed(entry.index, entry.term), decidable, {})

    def _requeue(self, batch: list[Pending], why: DiskFull | Superseded) -> None:
        if isinstance(why, DiskFull):
            self._disk_full(batch, why)
            return
        # The batch's log entry will never be applied, so its commands can safely be queued again for the next leader.
        self._queue.lanes.put_back(batch)
        self._wake()

    def _fail(self, error: BaseException) -> None:
        self.abort(error)
        self._failed(error)

    def abort(self, error: BaseException) -> None:
        """Stop and fail all commands, because the log or the database has failed."""
        self._closing = self._broken = True
        for pending in () if self._in_flight is None else self._in_flight.waiting:
            pending.fail(Timeout(f"the storage failed: {error}", outcome="unknown"))
        self._queue.fail_all(error)
        self._idle.set()
        self._moved.set()

    def _disk_full(self, batch: list[Pending], error: DiskFull) -> None:
        """Handle a batch that could not be written because the disk is full.

        Commands that need disk space fail. The others are proposed once more, using the space reserved for emergencies.
        """
        to_retry: list[Pending] = []
        for pending in batch:
            if needs_space(pending.command) or pending.second_attempt:
                pending.fail(DiskFull(error.detail))
                self.decider.counters.refused += 1
            else:
                pending.second_attempt = True
                pending.size = 0
                to_retry.append(pending)
        if to_retry and self._may_propose_again(to_retry):
            self._propose(to_retry, use_reserve=True)
        else:
            self._queue.lanes.put_back(to_retry)
            self._wake()

    def _may_propose_again(self, batch: list[Pending]) -> bool:
        """Return whether the commands of `batch` can be proposed again at once.

        This node must still be the leader, with no committed entries waiting to be applied. Any forwarded command must
        have been accepted in the current term.
        """
        term = self._consensus.term
        same_term = all(pending.origin is None or pending.origin.term == term for pending in batch)
        return self._consensus.serves and same_term and not self.committed_entries

    async def wait_applied(self, index: int, timeout_ms: int) -> None:
        """Wait until entry `index` is applied on this node. Raises Timeout, ShuttingDown."""
        if self.decider.applied_index >= index:
            return
        try:
            async with asyncio.timeout(timeout_ms / 1_000):
                while self.decider.applied_index < index:
                    if self._closing:
                        raise ShuttingDown("the store is closing")
                    self._moved.clear()
                    await self._moved.wait()
        except TimeoutError as error:
            raise Timeout(f"entry {index} was not applied in {timeout_ms} ms") from error

    # -- commits of the database -----------------------------------------------------------------

    def committed(self, index: int, positions: dict[str, int]) -> None:
        """Note that SQLite has committed the entries up to `index`, so that their memory can be freed."""
        self.decider.committed = (index, positions)
        # An entry in flight may have read SQLite before this commit, and then still needs the rows in memory.
        if self._in_flight is None:
            self.decider.forget()

    async def close(self) -> None:
        """Refuse new commands, and wait until all accepted commands have a result."""
        self._closing = True
        while not self._broken and self._busy:
            self._idle.clear()
            self._wake()
            self._keep_sweeping()
            await self._idle.wait()
        self.decider.flush()
