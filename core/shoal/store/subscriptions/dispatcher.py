"""Serves the consumers of one subscription, by supplying time and I/O to its `Delivery` state machine."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from functools import partial
from typing import Any

from shoal import telemetry
from shoal.base.text import escape_controls
from shoal.errors import DatabaseCorrupt, LeaseExpired, NotFound, ShoalError
from shoal.model.delivery.delivery import Delivery
from shoal.model.delivery.lease_tokens import Lease, read_lease
from shoal.model.delivery.selectors import compile_selector, selects
from shoal.model.delivery.window import LEASED, Item
from shoal.model.machine.commands import ExtendLeases, Settle
from shoal.model.machine.feature_levels import EXTENSIONS_SHARED
from shoal.model.machine.subscriptions import SubscriptionChanged, SubscriptionState, subscription_not_found
from shoal.model.rows import POSITION, VERSION, Row
from shoal.store.common.loop import Timer
from shoal.store.pipeline.context import StoreContext
from shoal.store.subscriptions.ack_writer import COMMAND_BYTES, POSITION_BYTES, AckWriter
from shoal.store.subscriptions.activity import Activity
from shoal.store.subscriptions.keep_alives import KeepAlives
from shoal.store.subscriptions.open_calls import OpenCall, OpenCalls
from shoal.store.subscriptions.parked import REPLAY_ROWS, blocked_streams
from shoal.store.subscriptions.source import AHEAD_BYTES, Source
from shoal.store.subscriptions.wakeup_index import WakeupIndex
from shoal.types import Delivered, NackAction

PAUSE_S = 1
"""How long consumers wait before they try again, after a `Settle` command has failed."""
CHECKPOINT_LAG_POSITIONS = 100_000
"""Save the checkpoint once it is this many positions behind, to limit the events rescanned after a restart."""

_RESET = "the subscription was reset meanwhile, which ended all its leases"
_log = logging.getLogger(__name__)


class Dispatcher:
    """Delivers one subscription's events to its consumers.

    `resumed` is true if a previous leader may already have delivered some of the events. `is_awaited` returns
    whether a call waits for the subscription's progress, in which case no ack is lazy.
    """

    def __init__(
        self,
        context: StoreContext,
        wakeups: WakeupIndex,
        state: SubscriptionState,
        *,
        resumed: bool,
        blocked: dict[str, int],
        extended: dict[int, int],
        is_awaited: Callable[[], bool],
    ) -> None:
        self._is_awaited = is_awaited
        self._context = context
        self._wakeups = wakeups
        self._name = state.name
        self._lock = asyncio.Lock()
        self._loop = context.loop
        self._calls = OpenCalls()
        self._keep_alives = KeepAlives(partial(self.leave, lost=True))
        self.activity = Activity(context.now_ms(), self._keep_alives.open)
        self._timer: Timer | None = None
        self._timer_ms: int | None = None
        self._end_error: ShoalError | None = None
        self._lazy_timer: Timer | None = None
        self._logged_overdue = False
        self._logged_overtaken = False
        self._blocked_wanted = False
        self._parking_wanted = False
        self._revision = 0
        """A counter of changes. It increases whenever events are settled or the subscription is modified."""
        through = context.memory.state.position if resumed else 0
        term = context.leadership.term
        self._begin(
            state, Delivery(state, term, maybe_poison_through=through, blocked=blocked, extended=extended)
        )
        self.delivery.consumers.may_be_claimed = resumed and context.leadership.has_others

    def _begin(self, state: SubscriptionState, delivery: Delivery) -> None:
        """Initialise the delivery state when the dispatcher is created or the subscription is reset."""
        self.delivery = delivery
        self._writer = AckWriter(self._context, self._name, delivery.generation)
        self._replayed_through = 0
        self._delivered_through = 0
        self._select(state)

    def _select(self, state: SubscriptionState) -> None:
        """Begin to read the events after the checkpoint that the subscription's selector matches."""
        self._definition, self._selector = state.definition, compile_selector(state.definition)
        self._source = Source(self._context, self._wakeups, self._selector, self.delivery.checkpoint)
        self.activity.progress_ms = self._context.now_ms()
        self._met_damage = False
        """Whether the source has reached damage. Consumers learn of it once no earlier event waits for delivery."""

    # -- delivering ------------------------------------------------------------------------------

    async def pull(
        self, consumer: str, count: int, wait_ms: int, key: str, busy_streams: Sequence[str], former: str
    ) -> list[Delivered]:
        """Lease up to `count` events, waiting up to `wait_ms` for the first. Returns [] if the consumer has left."""
        previous = self.delivery.consumers.latest_grant(consumer)
        call = self._enter(consumer, former)
        call.busy_streams = frozenset(busy_streams)
        try:
            self.delivery.consumers.latest_grant(consumer).key = key
            if key and key == previous.key:  # The response to the previous pull was lost.
                self.delivery.return_grant(previous)
                self._wake()
            return await self._take(call, count, wait_ms)
        except asyncio.CancelledError:
            if not call.left and not self.delivery.consumers.leased(consumer):
                self._keep_alives.broke(consumer, proves_exit=not former)  # a client abandons hedged pulls
            raise
        finally:
            self.activity.called_ms = self._context.now_ms()
            if not call.left:
                self._calls.end(consumer)
                self.delivery.consumers.end_call(consumer, self._context.now_ms())
                self._set_timer()

    async def keep_alive(
        self, consumer: str, wait_ms: int, former: str, proves_exit: Callable[[], bool]
    ) -> str | None:
        """Hold a keep-alive open for `wait_ms`. With the strategy `single`, return the active consumer's name."""
        self._require_running()
        self._recall(consumer, former)
        await self._keep_alives.hold(consumer, wait_ms, proves_exit)
        is_single = self.delivery.options.strategy == "single" and self._end_error is None
        return self.delivery.consumers.active() if is_single else None

    def _recall(self, consumer: str, former: str) -> None:
        """Note a call of `consumer`, which has last seen `former` active, perhaps at the previous leader."""
        now_ms, delivery = self._context.now_ms(), self.delivery
        self.activity.begin_call(delivery, now_ms)
        if not former:
            self._keep_alives.end_doubts(consumer)
        former = former if delivery.options.strategy == "single" else ""
        if delivery.consumers.recall(consumer, former, now_ms, self._keep_alives.open):
            self._wake()
            self._set_timer()

    async def push(self, consumer: str, prefetch: int) -> AsyncGenerator[list[Delivered], None]:
        """Yield batches of leased events to a consumer until it leaves, keeping at most `prefetch` events leased.

        Closing the generator counts as a crash of the consumer. Raises LeaseExpired if the consumer has not acked,
        nacked or extended a lease for too long.
        """
        call = self._enter(consumer, pushed=True)
        try:
            while not call.left:
                credit = prefetch - self.delivery.consumers.leased(consumer)
                if credit > 0 and not self.delivery.consumers.is_late(consumer):
                    batch = await self._take(call, credit, None)
                    if batch:
                        yield batch
                else:
                    await self._wait(call, None, listen=False)
        finally:
            self.activity.called_ms = self._context.now_ms()
            if not call.left:
                self.leave(consumer, lost=True)
        if call.timed_out:
            options = self.delivery.options
            raise LeaseExpired(
                f"consumer {consumer!r} has not acked, nacked or extended a lease for {options.consumer_timeout_ms} ms "
                f"after an ack timeout; late acks are accepted until the events are redelivered. Reconnect to continue"
            )

    def _enter(self, consumer: str, former: str = "", *, pushed: bool = False) -> OpenCall:
        self._begin_request()
        self._recall(consumer, former)
        self.delivery.consumers.begin_call(consumer, self._context.now_ms(), pushed=pushed)
        return self._calls.begin(consumer)

    def _begin_request(self) -> None:
        """Prepare to serve a request: raise if the dispatcher has stopped, otherwise process expired timeouts."""
        self._require_running()
        self._expire()

    def _expire(self) -> None:
        """Handle expired leases and retry delays, and remove the consumers that have timed out."""
        self.activity.sample(self.delivery, self._context.now_ms())
        for consumer in self.delivery.expire(self._context.now_ms()):
            self._calls.end(consumer, timed_out=True)
            self._wake()  # the turn may have passed to a consumer that waits
        item, timeout_ms = self.delivery.last_expired, self.delivery.options.ack_timeout_ms
        if item is not None and not self._logged_overdue:
            # Warn only once: leases will keep expiring until the user changes the timeout or the consumer.
            self._logged_overdue = True
            _log.warning(
                "subscription %r: consumer %r has not acked %s@%d within ack_timeout_ms (%d ms), so it may be "
                "redelivered. For longer work, extend the lease (as subscription.run does), or raise ack_timeout_ms",
                *(self._name, item.consumer, escape_controls(item.stream_id), item.version, timeout_ms),
            )

    def leave(self, consumer: str, *, lost: bool = False) -> None:
        """Remove a consumer and end its pull or push call. Its leased events go to other consumers at once."""
        self._calls.end(consumer)
        self.delivery.leave(consumer, self._context.now_ms(), lost=lost)
        self._replicate()
        self._wake()
        self._set_timer()

    async def _take(self, call: OpenCall, count: int, wait_ms: int | None) -> list[Delivered]:
        deadline_ms = None if wait_ms is None else self._context.now_ms() + wait_ms
        while True:
            self._require_running()
            batch = await self._lease(call.consumer, count, call.busy_streams)
            # Stopping the dispatcher releases all leases, so `batch` would be invalid.
            self._require_running()
            if call.left:
                return []
            if batch or (deadline_ms is not None and self._context.now_ms() >= deadline_ms):
                return batch
            if not await self._wait(call, deadline_ms, listen=True):
                return []

    async def _lease(self, consumer: str, count: int, busy: frozenset[str]) -> list[Delivered]:
        async with self._lock:
            try:
                self._expire()
                batch = await self._next_batch(consumer, count, busy)
            finally:  # Wake the other waiting consumers even if this call failed or was cancelled.
                # Redelivering an event may have increased its failure count, so replicate any such change.
                self._replicate()
                self._wake_or_listen()
                self._set_timer()
        if batch and not self._logged_overtaken:
            self._warn_if_overtaken(batch)
        if batch and telemetry.enabled(telemetry.SUBSCRIPTION_EVENT_DELIVERED):
            store = self._context.name
            about = {"store_id": store, "subscription_id": self._name, "topic": f"{store}:{self._name}"}
            telemetry.emit(telemetry.SUBSCRIPTION_EVENT_DELIVERED, {"count": len(batch)}, about)
        return batch

    def _warn_if_overtaken(self, batch: Sequence[Delivered]) -> None:
        """Warn, once, if an unordered subscription delivers an event again after later ones."""
        first = batch[0]
        is_overtaken = first.attempt > 1 and first.position < self._delivered_through
        self._delivered_through = max(self._delivered_through, batch[-1].position)
        if is_overtaken and not self.delivery.options.ordered:
            self._logged_overtaken = True
            _log.warning(
                "subscription %r: %s@%d is delivered again after later events. If the consumer keeps a latest value, "
                "the retry can overwrite a newer one: set the option `ordered` to prevent that (logged once)",
                *(self._name, escape_controls(first.stream_id), first.version),
            )

    def _wake_or_listen(self) -> None:
        """Wake the waiting consumers if there is more to read. Otherwise resume listening for new events."""
        if self._calls.waiting:
            if self._can_read_more(self.delivery):
                self._wake()
            else:
                self._source.listen_if_caught_up(self._wake)

    # -- making batches -----------------------------------------------------------------------------

    async def _next_batch(self, consumer: str, count: int, busy: frozenset[str]) -> list[Delivered]:
        """Lease up to `count` events to a consumer, without waiting for new ones."""
        await self._load_blocked()
        delivery = self.delivery
        # Park the blocked events here, not in `_load_blocked`. Otherwise a command to skip the parked events would also
        # discard the blocked ones.
        if self._parking_wanted:
            self._parking_wanted = False
            delivery.park_blocked()
            self._replicate()
        batch: list[Delivered] = []
        while not batch and delivery is self.delivery:
            if not delivery.consumers.is_active(consumer, delivery.options):
                active = delivery.consumers.unreported_active(consumer)
                if active is not None:
                    _log.info(
                        "subscription %r: consumer %r waits until the active consumer %r leaves, disconnects, or is "
                        "inactive for consumer_timeout_ms (%d ms)",
                        *(self._name, consumer, active, delivery.options.consumer_timeout_ms),
                    )
                break
            if delivery.replays_wanted:
                await self._load_replays(delivery)
            batch, items = await self._lease_next(delivery, consumer, count, busy)
            if batch:
                break
            if not items:
                if delivery.is_full or (delivery.unreplicated and delivery.waits_for_settlement):
                    # The consumer gets no more events until its acks are stored, so replicate them now, even if
                    # `ack_durability` is `lazy`.
                    self._replicate_soon()
                break
            batch = await self._load_batch(delivery, items)
        return batch

    async def _lease_next(
        self, delivery: Delivery, consumer: str, count: int, busy: frozenset[str]
    ) -> tuple[list[Delivered], list[Item]]:
        """Read events until some can be leased to `consumer`, and lease them.

        Returns two lists: the events leased in bulk as one range of positions, and the events leased individually. Both
        are empty if no events are left, or if too many are unsettled.
        """
        wanted = count - delivery.ready(consumer, busy)
        while True:
            if wanted > 0 and self._can_read(delivery):
                source = self._source
                try:
                    rows = await source.next(min(wanted, delivery.capacity()))
                except DatabaseCorrupt:
                    if not delivery.waiting:
                        raise
                    rows, self._met_damage = [], True
                if delivery is not self.delivery:
                    return [], []
                if source is not self._source:  # the selector was changed meanwhile
                    continue
                tokens = [] if busy else delivery.lease_range(consumer, rows, self._context.now_ms())
                delivery.offer(() if tokens else rows, source.scanned)
                self._advance(delivery)
                if tokens:
                    return Delivered.of_rows(rows, tokens), []
            items = delivery.lease(consumer, count, self._context.now_ms())
            delivery.free_rows()
            if items or not self._can_read_more(delivery):
                return [], items
            wanted = count

    async def _load_batch(self, delivery: Delivery, items: Sequence[Item]) -> list[Delivered]:
        """Load as many of the leased events as fit in memory, and release the leases of the others.

        After an error or a reset of the subscription, all the leases are released.
        """
        batch: list[Delivered] = []
        try:
            rows = await self._rows_of(delivery, items)
            if len(rows) < len(items):
                delivery.release([item for item in items if item.position not in rows])
                self._wake()
            if delivery.must_record(items):
                await self._store_changes()
            if delivery is self.delivery:
                batch = [
                    Delivered.of_row(
                        rows[item.position], lease=delivery.lease_of(item).token, attempt=item.attempt
                    )
                    for item in items
                    if item.position in rows
                ]
                delivery.mark_sent(item for item in items if item.position in rows and item.state == LEASED)
        finally:
            if not batch:
                delivery.release(items)
                self._wake()
        return batch

    def _advance(self, delivery: Delivery) -> None:
        if delivery.unreplicated:
            # Replicate changes that no consumer requested. For example, an event is parked automatically if an earlier
            # event of its stream is parked.
            self._replicate()
        if delivery.reached - delivery.checkpoint >= CHECKPOINT_LAG_POSITIONS:
            self._replicate_soon()

    async def _rows_of(self, delivery: Delivery, items: Sequence[Item]) -> dict[int, Row]:
        """Load the rows of leased events, as many as fit in memory, and return them keyed by position.

        Events that turn out to be deleted, or that an earlier selector has left behind, are dropped from `delivery`.
        """
        rows = {item.position: item.row for item in items if item.row is not None}
        missing = [item for item in items if item.row is None]
        for item in items:
            item.row = None
        if missing:
            positions = [item.position for item in missing]
            found, through = await self._context.read_applied(
                self._context.queries.events_at, positions, max(AHEAD_BYTES, 1024 * len(positions))
            )
            # The read stopped at its byte limit, at position `through`. Drop the cached rows too, or they could be
            # delivered before earlier events that were not read.
            if through is not None:
                rows.clear()
                missing = [item for item in missing if item.position <= through]
            rows.update((row[POSITION], row) for row in found if selects(self._selector, row))
            # Copy each event's version from its row. The version of a replayed parked event is unknown until now.
            for item in missing:
                item.version = rows[item.position][VERSION] if item.position in rows else item.version
            lost = [item for item in missing if item.position not in rows]
            if lost:
                delivery.drop_deleted(lost)
                self._replicate_soon()
        return rows

    async def _load_blocked(self) -> None:
        """After a reset or a switch to `ordered`, find out which streams are blocked by parked events."""
        while self._blocked_wanted:
            self._require_running()
            delivery = self.delivery
            try:
                await self.flush()
            except NotFound:
                # Raise only if `self.delivery` is unchanged. Otherwise the subscription was reset during the flush.
                if delivery is self.delivery:
                    raise
            revision = self._revision
            blocked = await blocked_streams(self._context, self._name)
            # Use the counts of parked events only if no event was parked or acknowledged during the query.
            if revision == self._revision and self._writer.idle and not self.delivery.unreplicated:
                self.delivery.block(blocked if self.delivery.options.ordered else {})
                self._blocked_wanted, self._parking_wanted = False, True

    async def _load_replays(self, delivery: Delivery) -> None:
        """Load the next parked events to replay, unless many events are already waiting for delivery."""
        if delivery.waiting > REPLAY_ROWS:
            return
        delivery.replays_wanted = False
        after, self._replayed_through = self._replayed_through, 0
        try:
            found = await self._context.read_applied(
                self._context.queries.replaying, self._name, after, REPLAY_ROWS
            )
        # After an error or cancellation, set `replays_wanted` again so that the next call retries the load.
        except BaseException:
            delivery.replays_wanted = True
            raise
        delivery.offer_parked(found)
        if len(found) == REPLAY_ROWS and not delivery.replays_wanted and delivery is self.delivery:
            # The page is full, so more parked events may follow. Continue after this page next time. (If a new replay
            # was requested during the read, the next load starts from the beginning instead.)
            self._replayed_through = found[-1][0]
            delivery.replays_wanted = True

    def _can_read(self, delivery: Delivery) -> bool:
        if self._met_damage and delivery.waiting:
            return False
        return delivery.capacity() > 0 and delivery.in_flight < delivery.options.max_in_flight

    def _can_read_more(self, delivery: Delivery) -> bool:
        """Return whether reading more of the subscription's events could give a waiting consumer work."""
        return not delivery.blocked_by_isolation and not self._source.at_head and self._can_read(delivery)

    # -- waiting ---------------------------------------------------------------------------------

    async def _wait(self, call: OpenCall, deadline_ms: int | None, *, listen: bool) -> bool:
        """Wait until there may be events for the consumer. Returns false on timeout."""
        self._require_running()
        delivery, source = self.delivery, self._source
        active = delivery.consumers.is_active(call.consumer, delivery.options)
        if listen and active and self._can_read_more(delivery):
            return True
        if listen and active:
            source.listen_if_caught_up(self._wake)
        self._set_timer()
        delay_s = None if deadline_ms is None else max(0, deadline_ms - self._context.now_ms()) / 1_000
        try:
            return await self._calls.wait(call, delay_s)
        finally:
            if not self._calls.waiting:
                source.stop_listening()

    def _wake(self) -> None:
        delivery = self.delivery
        for call in self._calls.waiting:
            if self._end_error is not None or delivery.consumers.is_active(call.consumer, delivery.options):
                call.wake()

    def _set_timer(self) -> None:
        """Set the timer for the earliest deadline that the `Delivery` state machine has."""
        now_ms = self._context.now_ms()
        due_ms = None if self._end_error is not None else self.delivery.next_deadline_ms()
        if due_ms == self._timer_ms:
            return
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._timer_ms = due_ms
        if due_ms is not None:
            self._timer = self._loop.call_later(max(0, due_ms - now_ms) / 1_000, self._tick)

    def _tick(self) -> None:
        self._timer = self._timer_ms = None
        self._expire()
        self._replicate()
        self._wake()
        self._set_timer()

    @property
    def reached(self) -> int:
        """The position up to which the subscription has finished with every matching event.

        While the subscription is caught up and no new event matches, this position can advance to the end of the store.
        """
        if self._source.listening:
            self.delivery.offer((), self._context.memory.state.position)
        return self.delivery.reached

    @property
    def idle(self) -> bool:
        """Whether the dispatcher can be dropped: it has no consumers, and all its changes are stored."""
        is_used = self._is_replicating or self._lock.locked() or self._keep_alives.open
        return self.delivery.is_idle and not is_used

    # -- settling --------------------------------------------------------------------------------

    @property
    def _is_lazy(self) -> bool:
        return self.delivery.options.ack_durability == "lazy" and not self._is_awaited()

    async def ack(self, tokens: Sequence[str]) -> int:
        """Acknowledge leased events, and return the checkpoint.

        Raises the errors of `Delivery.ack`, and any error from replicating the acks.
        """
        self._begin_request()
        now_ms, head = self._context.now_ms(), self._context.memory.state.position
        if not self.delivery.ack_range(tokens, now_ms):
            self.delivery.ack([read_lease(token) for token in tokens], now_ms, head)
        return await self._settle()

    async def nack(
        self, leases: Sequence[Lease], action: NackAction, delay_ms: int | None, reason: str
    ) -> int:
        """Retry, park or skip leased events."""
        self._begin_request()
        now_ms, head = self._context.now_ms(), self._context.memory.state.position
        self.delivery.nack(leases, action, now_ms, head, delay_ms=delay_ms, reason=reason)
        return await self._settle(is_progress=action != "retry")

    async def extend(self, leases: Sequence[Lease]) -> int:
        """Extend leases, and replicate the extension so that a new leader honours it.

        Raises the errors of `Delivery.extend`.
        """
        self._begin_request()
        context, delivery = self._context, self.delivery
        delivery.extend(leases, context.now_ms(), context.memory.state.position)
        self.activity.progress_ms = context.now_ms()
        # An overdue lease stops deliveries to its consumer, and extending the lease lets them resume.
        self._wake()
        self._set_timer()
        checkpoint, leadership = delivery.checkpoint, context.leadership
        positions = [lease.position for lease in leases if not delivery.is_settled(lease.position)]
        if positions and leadership.has_others and leadership.feature_level >= EXTENSIONS_SHARED:
            command = ExtendLeases(context.name, self._name, delivery.generation, positions)
            try:
                await context.submit(command, self._name, COMMAND_BYTES + POSITION_BYTES * len(positions))
            except NotFound:
                if not self._was_reset(delivery):
                    raise
                raise LeaseExpired(_RESET) from None
        return checkpoint

    def release(self, leases: Sequence[Lease]) -> None:
        """Release the leases of events that did not reach their consumer."""
        self.delivery.return_leases(leases)
        self._wake()
        self._set_timer()

    async def ack_through(self, position: int) -> int:
        """Acknowledge one consumer's events up to a position."""
        self._begin_request()
        self.delivery.ack_through(position)
        return await self._settle()

    async def ack_events(
        self, events: set[tuple[str, int]], positions: Mapping[tuple[str, int], int]
    ) -> int | set[tuple[str, int]]:
        """Acknowledge events given as (stream id, version), and return the checkpoint. Raises LeaseExpired.

        `positions` must give the position of each event that is not awaiting an ack. If a needed position is missing,
        nothing is acknowledged. The call then returns those events instead, so that the caller can look up their
        positions and retry.
        """
        items = self.delivery.find(events)
        others = events - items.keys()
        if missing := others - positions.keys():
            return missing
        for stream_id, version in others:
            # A repeated ack of an already settled event is harmless. Refuse an ack of any other event that is not
            # leased.
            if not self.delivery.is_settled(positions[stream_id, version]):
                raise LeaseExpired(
                    f"event {version} of {stream_id!r} is not currently delivered to any consumer; nothing was settled"
                )
        self._begin_request()
        self.delivery.ack_items(list(items.values()))
        return await self._settle()

    async def skip_parked(self, after: int, through: int) -> int:
        """Discard the parked events in a range of positions, except those being replayed, and return how many."""
        context, skipped = self._context, 0
        async with self._lock:  # The lock keeps a concurrent replay from leasing these events meanwhile.
            await self._load_blocked()
            delivery = self.delivery
            busy = delivery.positions()
            while found := await context.read_applied(
                context.queries.parked_in_range, self._name, after, through, REPLAY_ROWS
            ):
                self._require_running()
                streams = {
                    position: stream_id for position, stream_id in found.items() if position not in busy
                }
                delivery.expect_skipped(streams)
                command = Settle(
                    context.name, self._name, delivery.generation, delivery.checkpoint, unpark=[*streams]
                )
                await context.submit(command, self._name, COMMAND_BYTES + POSITION_BYTES * len(streams))
                skipped, after = skipped + len(streams), max(found)
        return skipped

    async def _settle(self, *, is_progress: bool = True) -> int:
        delivery = self.delivery
        if is_progress and delivery.unreplicated:
            self.activity.progress_ms = self._context.now_ms()
        # Wake waiting consumers: settling events may have made space for more in flight, or unblocked a stream.
        self._wake()
        self._set_timer()
        if not delivery.unreplicated and not self._is_replicating:
            return delivery.checkpoint
        if self._is_lazy:
            self._replicate_later()
            return delivery.checkpoint
        if (checkpoint := await self._store_changes()) is None:
            raise LeaseExpired(_RESET)
        return checkpoint

    async def _store_changes(self) -> int | None:
        """Replicate the subscription's pending changes, and return its checkpoint.

        Return None if the subscription was reset meanwhile, which discards those changes.
        """
        delivery = self.delivery
        try:
            return await asyncio.shield(self._replicate_soon())
        except NotFound:
            if not self._was_reset(delivery):
                raise
            return None

    def _was_reset(self, delivery: Delivery) -> bool:
        """Return whether the subscription still exists but was reset, which has replaced `delivery`."""
        return delivery is not self.delivery and self._end_error is None

    # -- replicating --------------------------------------------------------------------------------

    @property
    def _is_replicating(self) -> bool:
        return not self._writer.idle or self._lazy_timer is not None

    def _replicate(self) -> None:
        """Schedule replication of any unreplicated changes, without waiting for the result."""
        if self.delivery.unreplicated and self._end_error is None:
            if self._is_lazy:
                self._replicate_later()
            else:
                self._replicate_soon()

    def _replicate_later(self) -> None:
        if self._lazy_timer is None and self._writer.requested is None:
            delay_s = self.delivery.options.checkpoint_interval_ms / 1_000
            self._lazy_timer = self._loop.call_later(delay_s, self._replicate_soon)

    def _replicate_soon(self) -> asyncio.Future[int]:
        """Schedule one `Settle` command for all changes made in this iteration of the event loop.

        Returns a future for the new checkpoint.
        """
        self._cancel_lazy_timer()
        if self._writer.idle:
            self._loop.call_soon(self._submit, self.delivery, self._writer)
        return self._writer.request()

    def _cancel_lazy_timer(self) -> None:
        if self._lazy_timer is not None:
            self._lazy_timer.cancel()
            self._lazy_timer = None

    def _submit(self, delivery: Delivery, writer: AckWriter) -> None:
        """Submit the pending `Settle` command of `writer`, which replicates the subscription's acks.

        `delivery` is a parameter because a reset of the subscription may have replaced `self.delivery` since the
        command was scheduled.
        """
        if writer.requested is None:  # the writer was stopped
            return

        def on_decided(decided: asyncio.Future[Any]) -> None:
            error = asyncio.CancelledError() if decided.cancelled() else decided.exception()
            self._finish(delivery, writer, error)

        settlement = delivery.take_settlement()
        try:
            writer.submit(settlement).add_done_callback(on_decided)
        except ShoalError as error:
            self._finish(delivery, writer, error)

    def _finish(self, delivery: Delivery, writer: AckWriter, error: BaseException | None) -> None:
        self._revision += 1
        if error is None:
            delivery.confirm()
        else:
            delivery.revert(self._context.now_ms())
        writer.finish(delivery.checkpoint, error)
        if writer.requested is not None:
            self._loop.call_soon(self._submit, delivery, writer)
        if error is None:
            self._wake()
        else:  # pause after an error such as a full disk, or consumers would retry in a tight loop
            self._loop.call_later(PAUSE_S, self._wake)
        self._set_timer()

    async def store_lazy_acks(self) -> None:
        """Replicate the acks that `ack_durability` has postponed. Raises the error if replication fails."""
        if self._lazy_timer is not None:
            await self._store_changes()

    async def finish_storing(self) -> None:
        """Wait until the `Settle` command in flight, if there is one, has succeeded or failed."""
        if self._writer.in_flight is not None:
            await asyncio.wait([self._writer.in_flight])

    async def flush(self) -> None:
        """Wait until the subscription's pending changes are replicated. Raises the error if replication fails."""
        if self._lazy_timer is not None or self._writer.requested is not None or self.delivery.unreplicated:
            await asyncio.shield(self._replicate_soon())
        elif self._writer.in_flight is not None:
            await asyncio.shield(self._writer.in_flight)

    # -- changes by commands ---------------------------------------------------------------------

    def changed(self, change: SubscriptionChanged) -> None:
        """Apply a change of the subscription: new options, a new selector, a replay, a skip, or a reset."""
        state = change.state
        self._revision += 1
        if state.generation != self.delivery.generation:
            self._restart(state)
        if state.definition != self._definition:
            self._source.close()
            self.delivery.rescan()
            self._select(state)
            self._wake()
        if state.options != self.delivery.options:
            if state.options.ordered != self.delivery.options.ordered:
                self._blocked_wanted = state.options.ordered
            self.delivery.change(state.options)
            self._wake()
        self.delivery.unparked(change.unpark)
        if change.replay:
            self._replayed_through = 0
            self.delivery.replay()
            self._wake()

    def _restart(self, state: SubscriptionState) -> None:
        self._end_generation(NotFound("the subscription was reset meanwhile", subscription=self._name))
        self._begin(state, self.delivery.next_generation(state))
        self._blocked_wanted = state.options.ordered
        self._wake()

    def _end_generation(self, error: ShoalError) -> None:
        self._cancel_lazy_timer()
        self._writer.stop(error)
        self._source.close()

    def unblock(self, stream_id: str) -> None:
        """Forget the parked events of a deleted stream."""
        self.delivery.unblock(stream_id)

    async def close(self) -> None:
        """Replicate pending acks and stop. Waiting consumers get an error saying the store is closed or dropped.

        Leases are released first, so that an orderly shutdown does not count as a failed delivery.
        """
        if self._end_error is not None:
            return
        self._end_error = self._context.closed_error()
        self._keep_alives.end()
        for consumer in self.delivery.consumers.names:
            self.delivery.leave(consumer, self._context.now_ms(), lost=False)
        self._wake()
        try:
            await self.flush()
        finally:
            self.end(self._end_error)

    def end(self, error: ShoalError | None = None) -> None:
        """End all consumers' pull and push calls, because the subscription was deleted or the store is closing."""
        self._end_error = error or subscription_not_found(self._name)
        self._keep_alives.end()
        self._end_generation(self._end_error)
        self._wake()
        self._set_timer()

    def _require_running(self) -> None:
        if self._end_error is not None:
            raise self._end_error
