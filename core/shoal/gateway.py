"""A client with the function names of the Erlang event store erl-esdb, which makes programs easy to port from it.

    from shoal.gateway import Gateway

    async with Gateway("http://board-1:4589", "http://board-2:4589") as gateway:
        version = await gateway.append_events("main", "user-1", -1, [NewEvent("user_created", {})])

Most methods take the name of a store first, and call the method of `shoal.store.api` that their docstring names. Ported
programs must allow for these rules, which prevent lost and duplicated events:

- Errors are raised (`shoal.errors`), not returned. Every call waits for its result.
- Expected versions are exact: -1 means no stream, -2 any version, -4 an existing stream, and N exactly version N. In
  particular, 0 does not match a missing stream.
- Retries end when the call times out, and a version conflict is never retried.

There are no methods for schemas, links and channels. Use `Gateway.store` for the operations that have no
method here, such as `causation.get_chain`, `streams.scavenge` and appends with `skip_known`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextvars import ContextVar
from functools import partial
from types import MappingProxyType
from typing import Any, Final, Literal, Self

from shoal.base.futures import cancel_and_wait
from shoal.client import RemoteStore, connect
from shoal.client.remote import check_store_name
from shoal.errors import InvalidRequest, NotFound
from shoal.store.api import Consumer
from shoal.store.consumer.any_selector import despite_pool_size
from shoal.types import (
    ANY_VERSION,
    DEFAULT_COUNT,
    NO_STREAM,
    STREAM_EXISTS,
    Appended,
    Beginning,
    Delivered,
    Direction,
    Event,
    Metadata,
    Moment,
    Snapshot,
    Subscription,
    SubscriptionType,
)

_EXPECTED_VERSIONS: Final = {"any": ANY_VERSION, "no_stream": NO_STREAM, "stream_exists": STREAM_EXISTS}
_NO_OPTIONS: Final[Mapping[str, Any]] = MappingProxyType({})


Handler = Callable[[Delivered], Awaitable[None]]
Subscriber = Handler | asyncio.Queue[Delivered]
_log = logging.getLogger(__name__)
_caller: Final[ContextVar[asyncio.Task[Any] | None]] = ContextVar("serving task", default=None)
"""Inside a subscriber, the task that delivers its events."""


class Gateway:
    """A client for all stores at `urls`. `options` go to `shoal.connect`. Use `async with`, or call `close`."""

    def __init__(self, *urls: str, **options: Any) -> None:
        self._urls = urls
        self._options = options
        self._stores: dict[str, RemoteStore] = {}
        self._serving: dict[tuple[str, str], asyncio.Task[None]] = {}

    def store(self, store_id: str) -> RemoteStore:
        """Return the remote store with this name, for operations that the gateway has no method for."""
        check_store_name(store_id)
        if store_id not in self._stores:
            self._stores[store_id] = connect(*self._urls, store=store_id, **self._options)
        return self._stores[store_id]

    async def close(self) -> None:
        """Close all connections, and stop delivering events to subscribers."""
        for (store_id, name), serving in list(self._serving.items()):
            # The tasks of another loop are out of reach. If that loop still runs, closing its store is refused below.
            if serving.get_loop() is asyncio.get_running_loop():
                await self._stop_serving(store_id, name)
        for store_id, store in list(self._stores.items()):
            await store.close()
            self._stores.pop(store_id, None)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    # -- streams ---------------------------------------------------------------------------------

    async def append_events(self, store_id: str, stream_id: str, *expected_and_events: Any) -> Appended:
        """Append events with `streams.append`, and return the stream's new version.

        The remaining arguments are either `events`, or `expected_version, events`. The expected version is a number,
        "any" (the default), "no_stream" or "stream_exists".
        """
        match expected_and_events:
            case (events,):
                expected: Any = ANY_VERSION
            case (expected, events):
                expected = (
                    _EXPECTED_VERSIONS.get(expected, expected) if isinstance(expected, str) else expected
                )
            case _:
                raise InvalidRequest("pass either (events) or (expected_version, events)", pointer="events")
        return await self.store(store_id).streams.append(stream_id, expected, events)

    async def get_events(
        self,
        store_id: str,
        stream_id: str,
        start: int,
        count: int,
        direction: Direction = "forward",
        *,
        allow_removed: bool = False,
    ) -> list[Event]:
        """Return up to `count` events from version `start`, using `streams.read`.

        Raises StreamNotFound, and BeginningRemoved as that call does, unless `allow_removed` is set.
        """
        streams = self.store(store_id).streams
        return await streams.read(stream_id, start, count, direction, allow_removed=allow_removed)

    async def stream_forward(
        self, store_id: str, stream_id: str, start: int, count: int, *, allow_removed: bool = False
    ) -> list[Event]:
        """Return up to `count` events from version `start` in ascending order, using `get_events`."""
        return await self.get_events(store_id, stream_id, start, count, allow_removed=allow_removed)

    async def stream_backward(
        self, store_id: str, stream_id: str, start: int, count: int, *, allow_removed: bool = False
    ) -> list[Event]:
        """Return up to `count` events from version `start` in descending order, using `get_events`.

        If `start` is beyond the end of the stream, the read begins with the last event.
        """
        return await self.get_events(
            store_id, stream_id, start, count, "backward", allow_removed=allow_removed
        )

    async def get_version(self, store_id: str, stream_id: str) -> int:
        """Return the stream's version, or -1 if the stream does not exist, using `streams.get_version`."""
        return await self.store(store_id).streams.get_version(stream_id)

    async def get_streams(self, store_id: str) -> list[str]:
        """Return the ids of all streams, using `streams.list_streams`."""
        return await self.store(store_id).streams.list_streams()

    async def delete_stream(self, store_id: str, stream_id: str, *, force: bool = False) -> None:
        """Soft-delete a stream with `streams.delete`. The stream can be appended to again."""
        await self.store(store_id).streams.delete(stream_id, force=force)

    async def read_by_event_types(
        self,
        store_id: str,
        event_types: Sequence[str],
        batch_size: int | Mapping[str, Any] | None = DEFAULT_COUNT,
        *,
        allow_removed: bool = False,
    ) -> list[Event]:
        """Return the events that have one of the types, using `streams.read_by_event_types`.

        `batch_size` is that call's `count`. Raises InvalidRequest if `event_types` is empty.
        """
        streams = self.store(store_id).streams
        return await streams.read_by_event_types(event_types, batch_size, allow_removed=allow_removed)

    async def read_by_tags(
        self,
        store_id: str,
        tags: Sequence[str],
        match: Literal["any", "all"] = "any",
        batch_size: int | None = DEFAULT_COUNT,
        *,
        allow_removed: bool = False,
    ) -> list[Event]:
        """Return the events that match `tags`, using `streams.read_by_tags`.

        `match` says whether an event needs any of the tags or all of them. `batch_size` is that call's `count`.
        """
        streams = self.store(store_id).streams
        return await streams.read_by_tags(tags, match, batch_size, allow_removed=allow_removed)

    async def read_all_global(self, store_id: str, offset: int, limit: int) -> list[Event]:
        """Return up to `limit` of the remaining events of all streams after position `offset`."""
        return await self.store(store_id).streams.read_all(offset, limit, allow_removed=True)

    async def read_until(
        self,
        store_id: str,
        stream_id: str,
        timestamp: Moment,
        opts: Mapping[str, Any] = _NO_OPTIONS,
        *,
        allow_removed: bool = False,
    ) -> list[Event]:
        """Return a stream's events up to a time, using `streams.read_until`. `opts` may set `direction` and `limit`."""
        streams = self.store(store_id).streams
        return await streams.read_until(stream_id, timestamp, *_limited(opts), allow_removed=allow_removed)

    async def read_range(
        self,
        store_id: str,
        stream_id: str,
        from_timestamp: Moment,
        to_timestamp: Moment,
        opts: Mapping[str, Any] = _NO_OPTIONS,
    ) -> list[Event]:
        """Return a stream's events in a time range that includes both ends, using `streams.read_range`.

        `opts` may set `direction` and `limit`.
        """
        streams = self.store(store_id).streams
        return await streams.read_range(stream_id, from_timestamp, to_timestamp, *_limited(opts))

    async def version_at(
        self, store_id: str, stream_id: str, timestamp: Moment, *, allow_removed: bool = False
    ) -> int:
        """Return the stream's version at a time (-1 before its first event), using `streams.version_at`."""
        return await self.store(store_id).streams.version_at(
            stream_id, timestamp, allow_removed=allow_removed
        )

    async def has_events(self, store_id: str) -> bool:
        """Return whether the store has at least one event."""
        return bool(await self.read_all_global(store_id, 0, 1))

    # -- subscriptions ---------------------------------------------------------------------------

    async def get_subscriptions(self, store_id: str) -> list[Subscription]:
        """Return all subscriptions sorted by name, using `subscriptions.list`."""
        return await self.store(store_id).subscriptions.list()

    async def get_subscription(self, store_id: str, subscription_name: str) -> Subscription:
        """Return the subscription with this name, using `subscriptions.get`. Raises NotFound."""
        return await self.store(store_id).subscriptions.get(subscription_name)

    async def save_subscription(
        self,
        store_id: str,
        type: SubscriptionType,  # noqa: A002 - renaming it would break the public API
        selector: Any,
        subscription_name: str,
        start_from: Beginning | int | None = None,
        subscriber: Subscriber | None = None,
        **options: Any,
    ) -> Subscription:
        """Create a subscription with `subscriptions.create`, and deliver its events to `subscriber` if one is given.

        `subscriber` is an `async def` function or an asyncio.Queue. An event is acknowledged once the function returns
        or the event is queued. Delivery stops when the subscriber is replaced, the subscription is removed, or the
        gateway is closed. Raises AlreadyExists if the subscription exists with a different definition.
        """
        handle = subscriber.put if isinstance(subscriber, asyncio.Queue) else subscriber
        if handle is not None and not callable(handle):
            raise InvalidRequest(
                "subscriber must be an `async def` function or an asyncio.Queue", pointer="subscriber"
            )
        subscriptions = self.store(store_id).subscriptions
        create = partial(subscriptions.create, type, selector, subscription_name, start_from=start_from)
        saved = await (create(**options) if handle is None else despite_pool_size(create, options))
        if handle is not None:
            await self._stop_serving(store_id, subscription_name)
            # `create` has already refused another selector, unless the caller has passed `any_selector`.
            consumer = subscriptions.subscribe(
                type, selector, subscription_name, any_selector=True, pool_size=saved.options.pool_size
            )
            serving = asyncio.create_task(_serve(consumer, handle), name=f"serve {subscription_name}")
            self._serving[store_id, subscription_name] = serving
        return saved

    async def _stop_serving(self, store_id: str, subscription_name: str) -> None:
        serving = self._serving.pop((store_id, subscription_name), None)
        if serving is None:
            return
        is_caller = serving is _caller.get()
        if is_caller:
            serving.cancel()  # Do not await `serving`: it is waiting for our caller, so that would deadlock.
        else:
            await cancel_and_wait(serving)

    async def remove_subscription(
        self,
        store_id: str,
        type: SubscriptionType,  # noqa: A002 - a released parameter name
        selector: Any,  # noqa: ARG002 - the name alone identifies a subscription
        subscription_name: str,
    ) -> None:
        """Delete a subscription with `subscriptions.unsubscribe`. Does nothing if it does not exist."""
        subscriptions = self.store(store_id).subscriptions
        serving = self._serving.get((store_id, subscription_name))
        if serving is not None and not await subscriptions.exists(type, subscription_name):
            return  # The name may be in use by a subscription of another type, so keep its subscriber.
        is_caller = serving is not None and serving is _caller.get()
        # If the subscriber itself called this method, stop it only after unsubscribing, because stopping it could
        # cancel this call.
        if not is_caller:
            await self._stop_serving(store_id, subscription_name)
        try:
            await subscriptions.unsubscribe(type, subscription_name)
        except NotFound as error:
            if "subscription" not in error.facts:
                raise
        if is_caller:
            await self._stop_serving(store_id, subscription_name)

    async def ack_event(
        self, store_id: str, stream_id: str, subscription_name: str, event_number: int
    ) -> int:
        """Acknowledge one event with `subscriptions.ack`, and return the checkpoint. Raises LeaseExpired, NotFound."""
        return await self.store(store_id).subscriptions.ack(stream_id, subscription_name, event_number)

    # -- snapshots -------------------------------------------------------------------------------

    async def record_snapshot(
        self,
        store_id: str,
        source_uuid: str,  # noqa: ARG002 - part of the erl-esdb signature
        stream_id: str,
        version: int,
        data: Any,
        metadata: Metadata | None = None,
    ) -> None:
        """Save the state of a stream at `version`, using `snapshots.save`. `source_uuid` is ignored."""
        await self.store(store_id).snapshots.save(stream_id, version, data, metadata)

    async def read_snapshot(
        self,
        store_id: str,
        source_uuid: str,  # noqa: ARG002 - part of the erl-esdb signature
        stream_id: str,
        version: int,
    ) -> Snapshot:
        """Return the snapshot of `version`, using `snapshots.load_at`. `source_uuid` is ignored. Raises NotFound."""
        return await self.store(store_id).snapshots.load_at(stream_id, version)

    async def delete_snapshot(
        self,
        store_id: str,
        source_uuid: str,  # noqa: ARG002 - part of the erl-esdb signature
        stream_id: str,
        version: int,
    ) -> None:
        """Delete the snapshot of `version` if it exists, using `snapshots.delete_at`. `source_uuid` is ignored."""
        await self.store(store_id).snapshots.delete_at(stream_id, version)

    async def list_snapshots(
        self,
        store_id: str,
        source_uuid: str,  # noqa: ARG002 - part of the erl-esdb signature
        stream_id: str,
    ) -> list[Snapshot]:
        """Return the stream's snapshots in version order.

        This calls `snapshots.list`. `source_uuid` is ignored, and exists only for compatibility with erl-esdb.
        """
        return await self.store(store_id).snapshots.list(stream_id)

    # -- the cluster -----------------------------------------------------------------------------

    async def list_stores(self) -> list[str]:
        """Return the names of all stores (`GET /v1/stores`). The token must have the role admin."""
        response = await self._any().ask("GET", "/v1/stores")
        return [store["name"] for store in response["stores"]]

    async def health(self) -> dict[str, Any]:
        """Return the health report of one node (`GET /v1/health`)."""
        return await self._any().ask("GET", "/v1/health")

    async def quick_health_check(self) -> dict[str, Any]:
        """Check that one node is ready (`GET /readyz`). Raises Unavailable if it is not."""
        return await self._any().ask("GET", "/readyz")

    async def verify_cluster_consistency(self) -> dict[str, Any]:
        """Return the cluster's status (`GET /v1/cluster`), including its `quorum` and the progress of its `members`."""
        return await self._any().ask("GET", "/v1/cluster")

    async def verify_membership_consensus(self) -> list[dict[str, Any]]:
        """Return the members of the cluster, as listed by `GET /v1/cluster`."""
        members: list[dict[str, Any]] = (await self.verify_cluster_consistency())["members"]
        return members

    async def check_raft_log_consistency(self) -> dict[str, Any]:
        """Check one node's stored data for damage (`POST /v1/verify`). The token must have the role admin."""
        return await self._any().ask("POST", "/v1/verify")

    def _any(self) -> RemoteStore:
        """Return an arbitrary store client, for requests that concern the node rather than a store."""
        return next(iter(self._stores.values()), None) or self.store("main")


def _limited(opts: Mapping[str, Any]) -> tuple[int | None, Direction]:
    """Return the limit and the direction from the `opts` of a time-based read. Raises InvalidRequest."""
    if not isinstance(opts, Mapping):
        raise InvalidRequest(f"opts must be a dict, not {type(opts).__name__}", pointer="opts")
    if unknown := set(opts) - {"direction", "limit"}:
        raise InvalidRequest(f"opts are direction and limit, not {sorted(unknown)}", pointer="opts")
    return opts.get("limit"), opts.get("direction", "forward")


async def _serve(consumer: Consumer, handle: Handler) -> None:
    """Deliver events to a subscriber until cancelled. Errors are logged, because nothing awaits this task."""
    _caller.set(asyncio.current_task())
    try:
        async with consumer:
            await consumer.run(handle)
    except Exception:  # noqa: BLE001 - the error would be lost otherwise
        _log.exception("a subscriber gets no more events; correct the error and save its subscription again")
