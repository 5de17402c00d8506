"""The subscriptions of a local store and their consumers. Each subscription with consumers has a pump."""

from __future__ import annotations

import asyncio
import builtins
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import Any

from shoal.errors import (
    InvalidRequest,
    LeaseExpired,
    NoLeader,
    NotFound,
    ShoalError,
    StreamNotFound,
    StreamTombstoned,
)
from shoal.model.delivery.definitions import join_options
from shoal.model.delivery.lease_tokens import read_lease
from shoal.model.delivery.selectors import compile_selector
from shoal.model.encoding.names import check_text
from shoal.model.machine.commands import ExtendLeases
from shoal.model.machine.feature_levels import EXTENSIONS_SHARED
from shoal.model.machine.subscriptions import (
    SubscriptionChange,
    SubscriptionDeleted,
    SubscriptionState,
)
from shoal.model.rows import Row
from shoal.store.api import SubscriptionCheck as Check
from shoal.store.common.checks import check_events, check_range, page_size
from shoal.store.consumer.consumer import PullingConsumer, own_name
from shoal.store.pipeline.context import StoreContext
from shoal.store.streams.retention_holds import hold_expired_us, selects_stream
from shoal.store.streams.streams import LocalStreams
from shoal.store.subscriptions.ack_writer import POSITION_BYTES
from shoal.store.subscriptions.definitions import COMMAND_BYTES
from shoal.store.subscriptions.dispatcher import Dispatcher
from shoal.store.subscriptions.lag import Lag
from shoal.store.subscriptions.lease_extensions import Extensions
from shoal.store.subscriptions.parking import ParkingSubscriptions
from shoal.store.subscriptions.wakeup_index import Exchange
from shoal.types import (
    MAX_VERSION,
    Beginning,
    Delivered,
    NackAction,
    SubscriptionStats,
    SubscriptionType,
)

MAX_WAIT_MS = 600_000
MAX_DELAY_MS = 86_400_000
MAX_LEASES = 10_000
REASON_BYTES = 1_000
CONSUMER_BYTES = 128
SCAN_LIMIT = 100_000
"""How many payloads one call searches at most to count lags."""
COUNTING_STEPS = 200
"""How many steps of a few milliseconds one call takes at most to count lags."""
COUNTING_SECONDS = 3
"""How long metrics wait for lags."""
IDLE_PUMPS = 16
"""How many pumps may exist without consumers. Idle ones are dropped again whenever the number of pumps has doubled."""


class LocalSubscriptions(ParkingSubscriptions):
    """See shoal.store.api.Subscriptions."""

    def __init__(self, context: StoreContext, streams: LocalStreams) -> None:
        self._context = context
        self._streams = streams
        self._exchange = Exchange()
        self._extensions = Extensions(context.now_ms)
        self._pumps: dict[str, Dispatcher] = {}
        self._counts: dict[str, tuple[int, int]] = {}
        self._lags: dict[str, Lag] = {}
        self._closed = False
        self._drop_at = IDLE_PUMPS
        memory = context.memory
        self._resumed = set(memory.subscriptions)
        memory.feed = self

    # -- decided changes: shoal.store.state.memory.Feed ------------------------------------------------

    def appended(self, rows: builtins.list[Row]) -> None:
        """Rows were appended."""
        self._exchange.appended(rows)

    def deleted(self, stream_id: str) -> None:
        """A stream was deleted."""
        for pump in self._pumps.values():
            pump.unblock(stream_id)
        for lag in self._lags.values():
            if selects_stream(lag.selector, stream_id):
                lag.outdate()

    def changed(self, change: SubscriptionChange) -> None:
        """A subscription was changed or deleted."""
        if isinstance(change, SubscriptionDeleted):
            self._counts.pop(change.name, None)
            self._lags.pop(change.name, None)
            self._resumed.discard(change.name)
            self._extensions.forget(change.name)
            pump = self._pumps.pop(change.name, None)
            if pump is not None:
                pump.end()
            return
        self._extensions.changed(change)
        if change.state.name in self._pumps:
            self._pumps[change.state.name].changed(change)

    # -- delivery --------------------------------------------------------------------------------

    def subscribe(
        self,
        type: SubscriptionType,  # noqa: A002 - its name in the contract
        selector: Any,
        name: str,
        options: Mapping[str, Any] | None = None,
        *,
        consumer: str | None = None,
        start_from: Beginning | int | None = None,
        **named: Any,
    ) -> PullingConsumer:
        """See shoal.store.api.Subscriptions."""
        if options is not None:
            joined = join_options(options, consumer=consumer, start_from=start_from, **named)
            return self.subscribe(type, selector, name, **joined)
        create = partial(self.create, type, selector, name, start_from=start_from, **named)
        return PullingConsumer(
            self,
            create,
            name,
            own_name() if consumer is None else consumer,
            now_ms=self._context.now_ms,
            store_id=self._context.name,
        )

    async def pull(
        self, name: str, count: int = 100, wait_ms: int = 0, consumer: str = "default"
    ) -> builtins.list[Delivered]:
        """See shoal.store.api.Subscriptions."""
        count = page_size("count", count, self._context.limits)
        check_range("wait_ms", wait_ms, 0, MAX_WAIT_MS)
        check_text(consumer, CONSUMER_BYTES, "consumer")
        return await (await self._pump(name)).pull(consumer, count, wait_ms)

    async def push(
        self, name: str, consumer: str, prefetch: int | None = None, check: Check | None = None
    ) -> AsyncGenerator[builtins.list[Delivered], None]:
        """Yield batches without end, while the consumer has leased fewer than `prefetch` events.

        If this is closed, the consumer counts as lost. `check` raises an error if the caller may not use the
        subscription. Raises NotFound, also when the subscription is deleted, and AlreadyExists while the consumer is
        connected.
        """
        check_text(consumer, CONSUMER_BYTES, "consumer")
        if prefetch is not None:
            prefetch = page_size("prefetch", prefetch, self._context.limits)
        pump = await self._pump(name)
        if check is not None:
            check(self._state(name).subscription)
        limit = prefetch or min(pump.delivery.options.max_in_flight, self._context.limits.page_events)
        async with aclosing(pump.push(consumer, limit)) as batches:
            async for batch in batches:
                yield batch

    async def ack(self, stream_id: str, name: str, event_number: int) -> int:
        """See shoal.store.api.Subscriptions."""
        return await self.ack_events(name, [(stream_id, event_number)])

    async def ack_leases(self, name: str, leases: Sequence[str]) -> int:
        """See shoal.store.api.Subscriptions."""
        _check_count(leases, "leases")
        return await (await self._pump(name)).ack([read_lease(token) for token in leases])

    async def ack_through(self, name: str, position: int) -> int:
        """See shoal.store.api.Subscriptions."""
        check_range("position", position, 0, MAX_VERSION)
        pump = await self._pump(name)
        await self._context.require_reached(position, "position")
        return await pump.ack_through(position)

    async def ack_events(self, name: str, events: Sequence[tuple[str, int]]) -> int:
        """See shoal.store.api.Subscriptions."""
        _check_count(events, "events")
        check_events(events, self._context.limits)
        wanted = {(stream_id, version) for stream_id, version in events}
        places: dict[tuple[str, int], int] = {}
        created_us = (await self._state_here(name)).created_us
        while True:
            # Nothing else runs between finding the items in the window and settling them.
            pump = await self._pump(name)
            self._require_same(name, created_us)
            items = pump.delivery.find(wanted)
            unknown = wanted - items.keys() - places.keys()
            if not unknown:
                break
            for stream_id, version in unknown:
                places[stream_id, version] = await self._position_of(stream_id, version)
        for stream_id, version in wanted - items.keys():
            # An event that is not in the window may be settled already. Then there is nothing to do.
            if not pump.delivery.is_settled(places[stream_id, version]):
                raise LeaseExpired(f"event {version} of {stream_id!r} is not delivered; nothing was settled")
        return await pump.ack_items(list(items.values()))

    async def _position_of(self, stream_id: str, version: int) -> int:
        """The position of an event, or 0 if it was deleted.

        That counts as settled, because it is not delivered any more.
        """
        try:
            return (await self._streams.read_event(stream_id, version)).position
        except (NotFound, StreamNotFound, StreamTombstoned) as error:
            if await self._streams.had_event(stream_id, version):
                return 0
            raise InvalidRequest(f"stream {stream_id!r} has no event {version}", pointer="events") from error

    async def nack(
        self,
        name: str,
        leases: Sequence[str],
        action: NackAction = "retry",
        delay_ms: int | None = None,
        reason: str = "",
    ) -> int:
        """See shoal.store.api.Subscriptions."""
        _check_count(leases, "leases")
        if action not in ("retry", "park", "skip"):
            raise InvalidRequest("action is retry, park or skip", pointer="action")
        if delay_ms is not None:
            check_range("delay_ms", delay_ms, 0, MAX_DELAY_MS)
        if reason:
            check_text(reason, REASON_BYTES, "reason")
        return await (await self._pump(name)).nack(
            [read_lease(token) for token in leases], action, delay_ms, reason
        )

    async def extend(self, name: str, leases: Sequence[str]) -> int:
        """See shoal.store.api.Subscriptions."""
        _check_count(leases, "leases")
        given = [read_lease(token) for token in leases]
        pump = await self._pump(name)
        checkpoint = pump.extend(given)
        leadership, delivery = self._context.leadership, pump.delivery
        open_ = [lease.position for lease in given if not delivery.is_settled(lease.position)]
        if open_ and leadership.has_others and leadership.feature_level >= EXTENSIONS_SHARED:
            command = ExtendLeases(self._context.name, name, delivery.life, open_)
            await self._submit(command, COMMAND_BYTES + POSITION_BYTES * len(open_))
        return checkpoint

    async def give_back(self, name: str, leases: Sequence[str]) -> None:
        """Make leased events ready again that could not be sent to their consumer. This does not count as a failure."""
        (await self._pump(name)).give_back([read_lease(token) for token in leases])

    async def keep_alive(self, name: str, consumer: str, wait_ms: int) -> str | None:
        """Keep a consumer registered while it lives. If this is cancelled, its process has ended.

        See Pump.keep_alive.
        """
        check_text(consumer, CONSUMER_BYTES, "consumer")
        check_range("wait_ms", wait_ms, 0, MAX_WAIT_MS)
        return await (await self._pump(name)).keep_alive(consumer, wait_ms)

    async def leave(self, name: str, consumer: str) -> None:
        """See shoal.store.api.Subscriptions."""
        check_text(consumer, CONSUMER_BYTES, "consumer")
        await self._state_here(name)
        pump = self._pumps.get(name)
        if pump is not None:
            pump.leave(consumer)

    def lead(self, *, leading: bool) -> None:
        """Start or stop leading. All leases end, because they are in the memory of the leader only."""
        for pump in self._pumps.values():
            pump.end(_not_leading(self._context))
        self._pumps.clear()
        if leading:
            self._resumed = set(self._context.memory.subscriptions)

    async def _pump(self, name: str) -> Dispatcher:
        """The subscription's pump, which is created if necessary. Raises NoLeader on a node that does not lead."""
        term = self._led_term()
        state = await self._state_here(name)
        pump = self._pumps.get(name)
        if pump is not None:
            return pump
        if len(self._pumps) >= self._drop_at:
            self._drop_idle()
        blocked: dict[str, int] = {}
        deletes = -1
        while state.options.ordered and deletes != self._context.memory.deletes:
            # Repeat after a delete, because a stream whose parked events are gone would stay blocked for ever.
            deletes = self._context.memory.deletes
            blocked = await self._context.read_applied(self._context.queries.parked_streams, name)
            state = self._require_same(name, state.created_us)
        if self._closed:
            raise self._context.closed_error()
        if self._led_term() != term:  # another leader may have delivered events with the same leases
            raise _not_leading(self._context)
        if name not in self._pumps:
            selector = compile_selector(state.definition)
            resumed = name in self._resumed
            self._resumed.discard(name)
            self._pumps[name] = Dispatcher(
                self._context,
                self._exchange,
                state,
                selector,
                resumed=resumed,
                blocked=blocked,
                extended=self._extensions.kept(state),
            )
        return self._pumps[name]

    def _led_term(self) -> int:
        """The term in which this node leads. Raises NoLeader."""
        leadership = self._context.leadership
        if not leadership.serves:
            raise _not_leading(self._context)
        return leadership.term

    def _drop_idle(self) -> None:
        """Drop pumps without consumers whose changes are all stored."""
        for name in [name for name, pump in self._pumps.items() if pump.idle]:
            self._counts[name] = self._delivered(name)
            self._lag(self._state(name))  # keeps how far the pump has come
            self._pumps.pop(name).end()
        self._drop_at = 2 * len(self._pumps) + IDLE_PUMPS

    # -- progress --------------------------------------------------------------------------------

    async def stats(self, name: str) -> SubscriptionStats:
        """See shoal.store.api.Subscriptions."""
        return await self._stats(name, 1)

    async def _stats(self, name: str, sharing: int) -> SubscriptionStats:
        context = self._context
        created_us = self._state(name).created_us
        parked = await context.read_applied(context.queries.parked_count, name)
        await self._count(self._require_same(name, created_us), sharing)
        state, head = self._require_same(name, created_us), context.memory.state.position
        lag = self._lag(state)
        reached = lag.reached
        delivered, redeliveries = self._delivered(name)
        delivery = self._pumps[name].delivery if name in self._pumps else None
        kept = hold_expired_us(context, state) is None and reached < head
        return SubscriptionStats(
            name=name,
            checkpoint=state.checkpoint,
            head=head,
            lag=lag.events,
            in_flight=0 if delivery is None else delivery.in_flight,
            waiting=0 if delivery is None else delivery.waiting,
            parked=parked,
            delivered=delivered,
            redeliveries=redeliveries,
            consumers=[] if delivery is None else delivery.consumers.names,
            holds_after=reached if kept else None,
            uncounted=lag.uncounted,
        )

    async def all_stats(self) -> builtins.list[SubscriptionStats]:
        """See shoal.store.api.Subscriptions."""
        found = []
        names = sorted(self._context.memory.subscriptions)
        for name in names:
            with suppress(NotFound):  # it was deleted meanwhile
                found.append(await self._stats(name, len(names)))
        return found

    async def count_lags(self) -> None:
        """Bring the lags in `metrics` up to date. If the store cannot be read, they include uncounted events."""
        with suppress(TimeoutError, ShoalError):  # metrics are needed most when reads fail
            subscriptions = self._context.memory.subscriptions
            async with asyncio.timeout(COUNTING_SECONDS):
                for name in list(subscriptions):
                    if name in subscriptions:
                        await self._count(subscriptions[name], len(subscriptions))

    async def _count(self, state: SubscriptionState, sharing: int) -> None:
        """Continue counting, with a part of the limits if `sharing` subscriptions are counted in this call."""
        await self._lag(state).count(max(2, COUNTING_STEPS // sharing), max(1, SCAN_LIMIT // sharing))

    def _lag(self, state: SubscriptionState) -> Lag:
        """What is known of the subscription's unsettled events without reading from the database."""
        lag = self._lags.get(state.name)
        if lag is None or lag.life != state.life:
            lag = self._lags[state.name] = Lag(self._context, compile_selector(state.definition), state.life)
        pump = self._pumps.get(state.name)
        lag.advance(max(state.checkpoint, 0 if pump is None else pump.reached), state.settled)
        return lag

    def _delivered(self, name: str) -> tuple[int, int]:
        delivered, redeliveries = self._counts.get(name, (0, 0))
        pump = self._pumps.get(name)
        if pump is not None:
            delivered += pump.delivery.delivered
            redeliveries += pump.delivery.redeliveries
        return delivered, redeliveries

    def metrics(self) -> Iterator[tuple[str, float]]:
        """Numbers for shoal.observe.metrics, named `metric:store:subscription`."""
        parked = self._context.parked()
        for name, state in self._context.memory.subscriptions.items():
            pump = self._pumps.get(name)
            delivered, redeliveries = self._delivered(name)
            label = f"{self._context.name}:{name}"
            lag = self._lag(state)
            lag.count_newest()
            yield f"subscription_lag:{label}", lag.events
            yield f"subscription_in_flight:{label}", 0 if pump is None else pump.delivery.in_flight
            yield f"subscription_parked:{label}", parked.get(name, 0)
            yield f"subscription_delivered_total:{label}", delivered
            yield f"subscription_redeliveries_total:{label}", redeliveries

    async def close(self) -> None:
        """Store what is settled. Waiting consumers get the error that the store is closed or was dropped."""
        self._closed = True
        pumps = list(self._pumps.values())
        for outcome in await asyncio.gather(*(pump.close() for pump in pumps), return_exceptions=True):
            if isinstance(outcome, BaseException) and not isinstance(outcome, ShoalError):
                # A ShoalError only means that acks were not stored, and their events are delivered again.
                raise outcome
        self._pumps.clear()


def _not_leading(context: StoreContext) -> NoLeader:
    leader = context.leadership.leader
    where = "nobody does now" if leader is None else f"{leader} does"
    return NoLeader(f"only the leader delivers, and {where}", leader=leader)


def _check_count(values: Any, pointer: str) -> None:
    if not isinstance(values, (list, tuple)) or not 1 <= len(values) <= MAX_LEASES:
        raise InvalidRequest(f"{pointer} is a list of 1 to {MAX_LEASES}", pointer=pointer)
