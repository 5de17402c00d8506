"""The pump of one subscription: it serves consumers, waits and keeps time for the subscription's pure `Delivery`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Sequence

from shoal.errors import LeaseExpired, NotFound, ShoalError
from shoal.model.delivery.delivery import Delivery
from shoal.model.delivery.lease_tokens import Lease
from shoal.model.delivery.selectors import Selector
from shoal.model.delivery.window import Item
from shoal.model.machine.commands import Settle
from shoal.model.machine.subscriptions import SubscriptionChanged, SubscriptionState, subscription_not_found
from shoal.store.pipeline.context import StoreContext
from shoal.store.subscriptions.ack_writer import COMMAND_BYTES, POSITION_BYTES, AckWriter
from shoal.store.subscriptions.batches import REPLAY_ROWS, Batcher
from shoal.store.subscriptions.delivery_log import DeliveryLog
from shoal.store.subscriptions.open_calls import OpenCall, OpenCalls
from shoal.store.subscriptions.source import Source
from shoal.store.subscriptions.wakeup_index import Exchange
from shoal.types import Delivered, NackAction

PAUSE_S = 1
"""How long to wait before consumers try again after a settlement could not be stored."""


class Dispatcher:
    """Delivers a subscription while it has consumers. `resumed` says that it existed before this node started."""

    def __init__(
        self,
        context: StoreContext,
        exchange: Exchange,
        state: SubscriptionState,
        selector: Selector,
        *,
        resumed: bool,
        blocked: dict[str, int],
        extended: dict[int, int],
    ) -> None:
        self._context = context
        self._exchange = exchange
        self._selector = selector
        self._name = state.name
        self._lock = asyncio.Lock()
        self._loop = asyncio.get_running_loop()
        self._visits = OpenCalls()
        self._attending: Counter[str] = Counter()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms: int | None = None
        self._over: ShoalError | None = None
        self._notices = DeliveryLog(context.name, state.name)
        self._leasing = Batcher(
            context, state.name, self._notices, wake=self._wake, replicate=self._replicate
        )
        suspects = context.memory.state.position if resumed else 0
        term = context.leadership.term
        self._begin(
            state, Delivery(state, term, suspects_through=suspects, blocked=blocked, extended=extended)
        )

    def _begin(self, state: SubscriptionState, delivery: Delivery) -> None:
        self.delivery = delivery
        self._settling = AckWriter(self._context, self._name, delivery, self._on_settled)
        self._source = Source(self._context, self._exchange, self._selector, state.checkpoint)
        self._leasing.begin(delivery, self._source, self._settling)

    # -- delivering ------------------------------------------------------------------------------

    async def pull(self, consumer: str, count: int, wait_ms: int) -> list[Delivered]:
        """Lease up to `count` events.

        Waits for the first one up to `wait_ms`. Returns none if the consumer has left.
        """
        visit = self._enter(consumer)
        try:
            return await self._take(visit, count, wait_ms)
        except asyncio.CancelledError:
            if not visit.left and not self.delivery.consumers.leased(consumer):
                self.leave(consumer)  # it has stopped waiting and holds no events
            raise
        finally:
            if not visit.left:
                self._visits.end(consumer)
                self.delivery.consumers.end_call(consumer, self._context.now_ms())
                self._set_timer()

    async def keep_alive(self, consumer: str, wait_ms: int) -> str | None:
        """Keep a consumer registered for `wait_ms`. With strategy `single`, returns the name of the active consumer.

        If this is cancelled, the consumer's process has ended, and the consumer is removed at once, unless another call
        attends it too.
        """
        self._check()
        self._attending[consumer] += 1
        try:
            await asyncio.sleep(wait_ms / 1_000)
        except asyncio.CancelledError:
            if self._attending[consumer] == 1 and self._over is None:
                self.leave(consumer, lost=True)
            raise
        finally:
            self._attending[consumer] -= 1
            if not self._attending[consumer]:
                del self._attending[consumer]
        return self.delivery.consumers.active() if self.delivery.options.strategy == "single" else None

    async def push(self, consumer: str, prefetch: int) -> AsyncGenerator[list[Delivered], None]:
        """Lease events while the consumer holds fewer than `prefetch`, until it leaves. If this is closed, it was lost.

        Raises LeaseExpired if the consumer has settled nothing for too long. Others get its events then.
        """
        visit = self._enter(consumer, pushed=True)
        try:
            while not visit.left:
                credit = prefetch - self.delivery.consumers.leased(consumer)
                if credit > 0 and not self.delivery.is_late(consumer):
                    batch = await self._take(visit, credit, None)
                    if batch:
                        yield batch
                else:
                    await self._wait(visit, None, listen=False)
        finally:
            if not visit.left:
                self.leave(consumer, lost=True)
        if visit.silent:
            options = self.delivery.options
            raise LeaseExpired(
                f"consumer {consumer!r} has neither settled nor extended anything for {options.consumer_timeout_ms} ms "
                f"after an event was overdue; what it settles counts until others have it. Connect again for more"
            )

    def _enter(self, consumer: str, *, pushed: bool = False) -> OpenCall:
        self._check()
        self._expire()
        self.delivery.consumers.begin_call(consumer, self._context.now_ms(), pushed=pushed)
        return self._visits.begin(consumer)

    def _expire(self) -> None:
        """End expired leases, pauses and consumers."""
        for consumer in self.delivery.expire(self._context.now_ms()):
            self._visits.end(consumer, silent=True)
        if self.delivery.last_expired is not None:
            self._notices.overdue(self.delivery.last_expired, self.delivery.options.ack_timeout_ms)

    def leave(self, consumer: str, *, lost: bool = False) -> None:
        """Remove a consumer. Others get its events at once, and its open call ends."""
        self._visits.end(consumer)
        self.delivery.leave(consumer, self._context.now_ms(), lost=lost)
        self._replicate()
        self._wake()
        self._set_timer()

    async def _take(self, visit: OpenCall, count: int, wait_ms: int | None) -> list[Delivered]:
        deadline_ms = None if wait_ms is None else self._context.now_ms() + wait_ms
        while True:
            self._check()
            batch = await self._lease(visit.consumer, count)
            self._check()  # after the end of the pump, its leases were returned already
            if visit.left:
                return []
            if batch or (deadline_ms is not None and self._context.now_ms() >= deadline_ms):
                return batch
            if not await self._wait(visit, deadline_ms, listen=True):
                return []

    async def _lease(self, consumer: str, count: int) -> list[Delivered]:
        async with self._lock:
            try:
                self._expire()
                batch = await self._leasing.next_batch(consumer, count)
            finally:  # other consumers are still waiting, even if this call has failed or was cancelled
                self._replicate()  # failures were counted for events that were leased again
                self._call_waiting()
                self._set_timer()
        self._notices.delivered(len(batch))
        return batch

    def _call_waiting(self) -> None:
        """Wake the waiting consumers, or let them wait for new events again. Reading has stopped the listening."""
        if self._visits.waiting:
            if self._leasing.reads_on(self.delivery):
                self._wake()
            else:
                self._source.listen_if_free(self._wake)

    # -- waiting ---------------------------------------------------------------------------------

    async def _wait(self, visit: OpenCall, deadline_ms: int | None, *, listen: bool) -> bool:
        """Wait until there may be events for the consumer. Returns false when the time is over."""
        self._check()
        delivery, source = self.delivery, self._source
        active = delivery.consumers.is_active(visit.consumer, delivery.options)
        if listen and active and self._leasing.reads_on(delivery):
            return True
        if listen and active:
            source.listen_if_free(self._wake)
        self._set_timer()
        delay_s = None if deadline_ms is None else max(0, deadline_ms - self._context.now_ms()) / 1_000
        try:
            return await self._visits.wait(visit, delay_s)
        finally:
            if not self._visits.waiting:
                source.stop_listening()

    def _wake(self) -> None:
        delivery = self.delivery
        self._visits.wake(
            lambda consumer: (
                self._over is not None or delivery.consumers.is_active(consumer, delivery.options)
            )
        )

    def _set_timer(self) -> None:
        """Set the timer for the next deadline of the delivery."""
        now_ms = self._context.now_ms()
        due_ms = None if self._over is not None else self.delivery.next_deadline_ms()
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

    def _replicate(self) -> None:
        """Store changes for which no caller is waiting."""
        if self.delivery.unreplicated and self._over is None:
            if self._is_lazy:
                self._settling.later(self.delivery.options.checkpoint_interval_ms)
            else:
                self._settling.soon()

    @property
    def reached(self) -> int:
        """The position up to which every match is settled. While the source listens, it has seen all new matches."""
        if self._source.listening:
            self.delivery.advance(self._context.memory.state.position)
        return self.delivery.reached

    @property
    def idle(self) -> bool:
        """Whether the pump can be dropped: it has no consumers, and all its changes are stored."""
        return self.delivery.is_idle and self._settling.idle and not self._lock.locked()

    # -- settling --------------------------------------------------------------------------------

    @property
    def _is_lazy(self) -> bool:
        return self.delivery.options.ack_durability == "lazy"

    async def ack(self, leases: Sequence[Lease]) -> int:
        """Settle leased events. Raises the errors of Delivery.ack, and any error that prevents the decision."""
        self._check()
        self._expire()
        self.delivery.ack(leases, self._context.now_ms(), self._context.memory.state.position)
        return await self._settle()

    async def nack(
        self, leases: Sequence[Lease], action: NackAction, delay_ms: int | None, reason: str
    ) -> int:
        """Retry leased events, park or skip them."""
        self._check()
        self._expire()
        now_ms, head = self._context.now_ms(), self._context.memory.state.position
        self.delivery.nack(leases, action, now_ms, head, delay_ms=delay_ms, reason=reason)
        return await self._settle()

    def extend(self, leases: Sequence[Lease]) -> int:
        """Extend leases. Raises the errors of Delivery.extend."""
        self._check()
        self._expire()
        self.delivery.extend(leases, self._context.now_ms(), self._context.memory.state.position)
        self._wake()  # a consumer that was late can get events again
        self._set_timer()
        return self.delivery.checkpoint

    def give_back(self, leases: Sequence[Lease]) -> None:
        """Make events ready again that did not reach their consumer, if their leases are still held."""
        self.delivery.return_leases(leases)
        self._wake()
        self._set_timer()

    async def ack_through(self, position: int) -> int:
        """Settle all delivered events up to a position."""
        self._check()
        self._expire()
        self.delivery.ack_through(position)
        return await self._settle()

    async def ack_items(self, items: Sequence[Item]) -> int:
        """Settle delivered events."""
        self._check()
        self._expire()
        self.delivery.ack_items(items)
        return await self._settle()

    async def skip_parked(self, after: int, through: int) -> int:
        """Remove the parked events in a range of positions that are not being delivered. Returns their number."""
        context, skipped = self._context, 0
        async with self._lock:  # so that a simultaneous replay cannot lease them meanwhile
            delivery = self.delivery
            busy = delivery.positions()
            while found := await context.read_applied(
                context.queries.parked_in_range, self._name, after, through, REPLAY_ROWS
            ):
                self._check()
                streams = {
                    position: stream_id for position, stream_id in found.items() if position not in busy
                }
                delivery.expect_skipped(streams)
                command = Settle(
                    context.name, self._name, delivery.life, delivery.checkpoint, unpark=[*streams]
                )
                await context.submit(command, self._name, COMMAND_BYTES + POSITION_BYTES * len(streams))
                skipped, after = skipped + len(streams), max(found)
        return skipped

    async def _settle(self) -> int:
        delivery = self.delivery
        self._wake()  # there may be room, or a stream that is free now
        self._set_timer()
        if not delivery.unreplicated and self._settling.idle:
            return delivery.checkpoint
        if self._is_lazy:
            self._settling.later(delivery.options.checkpoint_interval_ms)
            return delivery.checkpoint
        return await asyncio.shield(self._settling.soon())

    def _on_settled(self, decided: bool) -> None:  # noqa: FBT001 - a callback
        if decided:
            self._wake()
        else:  # consumers would retry at once, and go on doing so as long as the disk is full
            self._loop.call_later(PAUSE_S, self._wake)
        self._set_timer()

    # -- changes by commands ---------------------------------------------------------------------

    def changed(self, change: SubscriptionChanged) -> None:
        """Apply a change of the subscription: new options, a replay, a skip, or a reset."""
        state = change.state
        if state.life != self.delivery.life:
            self._restart(state)
        elif state.options != self.delivery.options:
            self.delivery.change(state.options)
            self._wake()
        self.delivery.unparked(change.unpark)
        if change.replay:
            self._leasing.replay()
            self._wake()

    def _restart(self, state: SubscriptionState) -> None:
        self._settling.stop(NotFound("the subscription was reset meanwhile", subscription=self._name))
        self._source.close()
        self._begin(state, self.delivery.next_generation(state))
        self._wake()

    def unblock(self, stream_id: str) -> None:
        """Forget the parked events of a deleted stream."""
        self.delivery.unblock(stream_id)

    async def close(self) -> None:
        """Store what is settled, and end. Waiting consumers get the error that the store is closed or was dropped.

        Leased events are returned first, because neither the consumers nor the node have failed.
        """
        if self._over is not None:
            return
        self._over = self._context.closed_error()
        for consumer in self.delivery.consumers.names:
            self.delivery.leave(consumer, self._context.now_ms(), lost=False)
        self._wake()
        try:
            await self._settling.flush()
        finally:
            self.end(self._over)

    def end(self, error: ShoalError | None = None) -> None:
        """End all calls, because the subscription was deleted or the store is closing."""
        self._over = error or subscription_not_found(self._name)
        self._settling.stop(self._over)
        self._source.close()
        self._wake()
        self._set_timer()

    def _check(self) -> None:
        if self._over is not None:
            raise self._over
