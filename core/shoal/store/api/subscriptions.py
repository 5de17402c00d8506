"""The interfaces of `store.subscriptions` and of their consumers."""

from __future__ import annotations

import builtins
from collections.abc import Awaitable, Callable, Generator, Mapping, Sequence
from typing import Any, Protocol, Self

from shoal.store.common.pages import follow
from shoal.types import (
    DEFAULT_COUNT,
    Beginning,
    Delivered,
    FailingEvent,
    NackAction,
    ParkedEvent,
    ParkedPage,
    Subscription,
    SubscriptionStats,
    SubscriptionType,
)

MAX_WORK_MS = 600_000
"""The default for how long `Consumer.run` extends the lease of an event whose handler is still running."""


class Consumer(Protocol):
    """One consumer of a subscription, as returned by `Subscriptions.subscribe`.

    `async with` creates the subscription if it does not exist, and releases the leased events on exit. `async for`
    yields events until `stop`. Delivery is at least once: an event that is not acknowledged is delivered again, to this
    consumer or to another.

    A lease can be lost early, as at a change of leader. `ack`, `nack`, iteration and the end of the block only log
    that. They raise LeaseExpired if the program's own work on the event has outlasted `ack_timeout_ms`.
    """

    def __await__(self) -> Generator[Any, None, str]:
        """Create the subscription if it does not exist, and return its name. No event is consumed."""

    async def __aenter__(self) -> Self:
        """Create the subscription if it does not exist.

        Raises InvalidRequest, and AlreadyExists if the existing subscription differs from the requested one.
        """

    async def __aexit__(self, *exc: object) -> None:
        """Send the pending acks and release the leased events, so that other consumers get them at once."""

    def __aiter__(self) -> Self: ...

    async def __anext__(self) -> Delivered: ...

    async def ack(self, event: Delivered) -> None:
        """Acknowledge that an event was processed.

        Acks are sent in batches. Pending acks become durable at three points: when the last event of a fetched batch is
        acknowledged, when `flush` returns, and when the `async with` block ends.
        """

    async def nack(
        self, event: Delivered, action: NackAction = "retry", delay_ms: int | None = None, reason: str = ""
    ) -> None:
        """Reject an event: retry it, park it, or skip it. A retry waits for `delay_ms` (default: `backoff_ms`)."""

    async def extend(self, event: Delivered) -> None:
        """Extend the lease of an event by `ack_timeout_ms`, to have more time to process it. Raises LeaseExpired."""

    async def flush(self) -> None:
        """Send the pending acks, and wait until they are durable.

        Raises LeaseExpired if an ack or nack has been refused since the last `flush`, unless that was already raised.
        """

    async def run(
        self, handler: Callable[[Delivered], Awaitable[None]], *, max_work_ms: int = MAX_WORK_MS
    ) -> None:
        """Call `handler` for each event, with `pool_size` workers, of which only one handles a stream at a time.

        In an ordered subscription, which is the default, the later events of a stream wait for one that is retried.

        An event is acknowledged when the handler returns. If the handler raises an exception, the event is retried,
        with the exception as the reason. The lease is extended while the handler runs, but for at most `max_work_ms`,
        so that other consumers get the event if the handler hangs. After a reset of the subscription, `run` drops the
        events that it had fetched as soon as it learns of the reset, and continues from the new position.

        A slow handler blocks only its worker and its stream. After `max_work_ms` it is logged, but not cancelled.
        """

    def stop(self) -> None:
        """Ask the consumer to stop, and return at once. Any thread, handler or signal handler may call this method.

        The handlers that are running finish, and the pending acks are sent. Then `run` returns, or the iteration ends.
        If the acks cannot be sent, that error is raised instead. A stopped consumer stays stopped.
        """


SubscriptionCheck = Callable[[Subscription], None]
"""A callback that raises an error if the caller is not allowed to use the given subscription."""


class Subscriptions(Protocol):
    """Persistent subscriptions. Their names are unique within a store.

    A method that takes `*key` accepts either a subscription's name, or its type followed by its name.
    """

    def subscribe(
        self,
        type: SubscriptionType,  # noqa: A002 - a released parameter name
        selector: Any,
        name: str,
        options: Mapping[str, Any] | None = None,
        *,
        consumer: str | None = None,
        start_from: Beginning | int | None = None,
        any_selector: bool = False,
        **named: Any,
    ) -> Consumer:
        """Return a consumer of the subscription. On starting, the consumer creates the subscription if needed.

        `type` and `selector` choose the events. `consumer` names the consumer (default: a new unique name). The fields
        of SubscriptionOptions are given as keyword arguments or in the mapping `options`, which may also contain
        `consumer` and `start_from`. `any_selector` works as in `create`. The consumer uses its own `pool_size`, even if
        the subscription has stored another.
        """

    async def create(
        self,
        type: SubscriptionType,  # noqa: A002 - a released parameter name
        selector: Any,
        name: str,
        options: Mapping[str, Any] | None = None,
        *,
        start_from: Beginning | int | None = None,
        any_selector: bool = False,
        **named: Any,
    ) -> Subscription:
        """Create a subscription that starts after position `start_from` (default: the beginning), and return it.

        Options are given as in `subscribe`. If an equal subscription exists, it is returned. Raises InvalidRequest, and
        AlreadyExists if the existing subscription has a different definition or different values for the given options.
        With `any_selector`, a different selector only logs a warning, and the subscription keeps the one that it has.
        """

    async def update(self, name: str, **options: Any) -> Subscription:
        """Change the given options or the `selector` of a subscription, and return it. Raises NotFound, InvalidRequest.

        A new selector keeps the type and the progress, and applies to the events after the returned `checkpoint`. It
        is refused if the subscription has passed an event that only the new selector matches, unless `force=True`.
        """

    async def unsubscribe(self, *key: str) -> None:
        """Delete a subscription and its parked events, and end its consumers. Raises NotFound."""

    async def get(self, *key: str) -> Subscription:
        """Return the definition, options and checkpoint of a subscription. Raises NotFound."""

    async def exists(self, *key: str) -> bool:
        """Return whether the subscription exists."""

    async def list(self) -> builtins.list[Subscription]:
        """Return all subscriptions, sorted by name."""

    async def pull(
        self,
        name: str,
        count: int = 100,
        wait_ms: int = 0,
        consumer: str = "default",
        *,
        busy_streams: Sequence[str] = (),
    ) -> builtins.list[Delivered]:
        """Lease and return up to `count` events. If none is available, wait up to `wait_ms` for the first event.

        With the strategy `single`, the first consumer receives all events until that consumer leaves. Raises NotFound,
        InvalidRequest, and AlreadyExists if a consumer with the same name has another call in flight.

        A pull can return fewer events than are waiting. The events of `busy_streams` are left for a later pull.
        """

    async def ack(self, stream_id: str, name: str, event_number: int) -> int:
        """Acknowledge the event of `stream_id` whose version is `event_number`, and return the checkpoint.

        The ack is durable unless the subscription's `ack_durability` is `lazy`. Raises LeaseExpired and NotFound.
        """
        return await self.ack_events(name, [(stream_id, event_number)])

    async def ack_leases(self, name: str, leases: Sequence[str]) -> int:
        """Acknowledge the events with these leases atomically, and return the checkpoint.

        An ack is accepted even after its lease has timed out. But if another consumer has got one of the events in the
        meantime, LeaseExpired is raised.
        """

    async def ack_through(self, name: str, position: int) -> int:
        """Acknowledge the delivered events up to `position`, and return the checkpoint.

        Left out are the events that were sent after the one at `position`, those that wait for a requested retry or
        behind one, and those that the caller may not have received, such as those from before its restart. Raises
        InvalidRequest if the position is beyond the delivered events, and where the call could settle another
        consumer's events, as with any strategy but `single`.
        """

    async def ack_events(self, name: str, events: Sequence[tuple[str, int]]) -> int:
        """Acknowledge events given as (stream id, version) atomically, and return the checkpoint."""

    async def nack(
        self,
        name: str,
        leases: Sequence[str],
        action: NackAction = "retry",
        delay_ms: int | None = None,
        reason: str = "",
    ) -> int:
        """Reject leased events: retry them after `delay_ms`, park them, or skip them. Returns the checkpoint."""

    async def extend(self, name: str, leases: Sequence[str]) -> int:
        """Extend the leases atomically by `ack_timeout_ms`, and return the checkpoint. Raises LeaseExpired."""

    async def leave(self, name: str, consumer: str) -> None:
        """Remove a consumer, whose leased events are delivered again at once. An unknown consumer is ignored."""

    async def reset(self, name: str, to: Beginning | int) -> Subscription:
        """Restart delivery after position `to`. All leases end, and the parked events after `to` are unparked.

        A reset to the end, or beyond the checkpoint, drops the events up to `to` that wait for a retry or behind one.
        A reset to the beginning issues RemovedEventsWarning if retention or scavenging may have removed its events.
        """

    async def wait_for(
        self, name: str, position: int, timeout_ms: int = 30_000, *, stream_id: str | None = None
    ) -> None:
        """Wait until the subscription has acknowledged or skipped each of its events up to `position`.

        With `stream_id`, only that stream's events count, so a failing event of another stream does not matter. The
        event at `position` need not match the selector. Raises EventParked if one of the events is parked, Timeout,
        NotFound, and InvalidRequest if `position` is beyond the store's last position.
        """

    async def stats(self, name: str) -> SubscriptionStats:
        """Return the progress of a subscription: checkpoint, lag, events in flight, parked events and consumers."""

    async def all_stats(self) -> builtins.list[SubscriptionStats]:
        """Return the progress of every subscription, sorted by name."""

    async def parked(
        self, name: str, after: int = 0, count: int | None = DEFAULT_COUNT
    ) -> builtins.list[ParkedEvent]:
        """Return the parked events after position `after`, ordered by position. `count` works as in `Streams.read`."""

        async def read(at: int, left: int) -> tuple[builtins.list[ParkedEvent], int | None]:
            page = await self.parked_page(name, at, left)
            return page.events, page.next

        return await follow(read, after, count)

    async def parked_page(self, name: str, after: int = 0, count: int = 100) -> ParkedPage:
        """Return one page of a subscription's parked events, and the position at which the next page starts."""

    async def replay_parked(self, name: str, limit: int | None = None, *, position: int | None = None) -> int:
        """Deliver parked events again, and return how many.

        By default all parked events are replayed. `limit` replays only the first events, and `position` replays a
        single event. The checkpoint does not change. In an ordered subscription, the events that are parked only
        because of those follow them, and are not counted. There, InvalidRequest is raised if the event at `position`
        would overtake an earlier parked event of its stream.
        """

    async def skip_parked(self, name: str, *, position: int | None = None) -> int:
        """Discard all parked events, or the one at `position` if it is parked or has failed. Returns how many.

        Without `position`, a subscription that retries without end also discards all events that `failing` lists. With
        it, the events that were parked only because of that event are delivered.
        """

    async def failing(self, name: str, after: int = 0, count: int = 100) -> builtins.list[FailingEvent]:
        """Return the first `count` events after position `after` that keep failing, ordered by position."""
