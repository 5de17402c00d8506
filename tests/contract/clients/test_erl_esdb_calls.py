"""Every call in the README of erl-esdb, an Erlang event store, works when it is translated to shoal's Python API."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from shoal import ANY_VERSION, NewEvent, StreamWrite, Sum, aggregator, telemetry
from shoal.errors import InvalidRequest
from shoal.gateway import Gateway
from shoal.server.shoald import Shoald
from shoal.store.api import Store

EVENTS = [
    {
        "event_type": "user_created",
        "data": {"name": "Alice", "email": "alice@example.com"},
        "metadata": {"correlation_id": "req-123"},
    }
]
PAID = [{"event_type": "paid", "data": {"balance": {"$sum": euro}}} for euro in (120, -20)]


async def test_streams(store: Store) -> None:
    assert await store.streams.append("user-123", -1, EVENTS) == 0
    (event,) = await store.streams.read("user-123", 0, 100, "forward")
    assert (event.event_type, event.data, event.metadata) == tuple(EVENTS[0].values())
    for found in (
        await store.streams.read_all(0, 100, "forward"),
        await store.streams.read_by_event_types(["user_created"], {}),
        await store.streams.read_by_event_types(["user_created"], {"batch_size": 10}),
    ):
        assert [each.event_id for each in found] == [event.event_id]
    assert await store.streams.get_version("user-123") == 0
    assert await store.streams.exists("user-123")
    assert await store.streams.list_streams() == ["user-123"]
    await store.streams.delete("user-123")
    assert not await store.streams.exists("user-123")


async def test_subscriptions(store: Store) -> None:
    subscriptions = store.subscriptions
    await store.streams.append("user-123", -1, EVENTS)
    key = await subscriptions.subscribe("stream", "user-123", "user_projection")
    async with subscriptions.subscribe("stream", "user-123", "user_projection") as subscription:
        async for event in subscription:
            assert event.data["name"] == "Alice"
            await subscriptions.ack("user-123", "user_projection", event.version)
            break
    assert (await subscriptions.get(key)).checkpoint == event.position
    other = await subscriptions.subscribe("event_type", "paid", "payments", {"pool_size": 4, "start_from": 0})
    assert (await subscriptions.get(other)).options.pool_size == 4
    assert [each.name for each in await subscriptions.list()] == ["payments", "user_projection"]
    await subscriptions.unsubscribe(key)
    await subscriptions.unsubscribe("event_type", "payments")
    assert not await subscriptions.exists(key)
    assert not await subscriptions.exists(other)


async def test_snapshots_and_aggregation(store: Store) -> None:
    await store.streams.append("account-123", -1, PAID)
    events = await store.streams.read("account-123", 0, 10_000, "forward")
    tagged = aggregator.foldl(events, {"balance": {"$sum": 0}})
    assert tagged == aggregator.foldr(events) == {"balance": Sum(100)}
    assert aggregator.finalize(tagged) == {"balance": 100}

    await store.snapshots.save("account-123", 0, {"balance": 120})
    await store.snapshots.save("account-123", 1, {"balance": 100}, {"by": "me"})
    assert [saved.version for saved in await store.snapshots.list("account-123")] == [0, 1]
    assert (await store.snapshots.load("account-123")).metadata == {"by": "me"}
    await store.snapshots.delete_at("account-123", 1)
    assert not await store.snapshots.exists_at("account-123", 1)
    snapshot = await store.snapshots.load_at("account-123", 0)
    newer = await store.streams.read("account-123", snapshot.version + 1, 10_000, "forward")
    assert aggregator.aggregate(newer, snapshot, {}) == {"balance": 100}
    assert aggregator.aggregate(events, None, {"initial_state": {"balance": 5}, "finalize": True}) == {
        "balance": 105
    }
    await store.snapshots.delete("account-123")
    assert not await store.snapshots.exists("account-123")


async def test_telemetry(store: Store) -> None:
    received: list[Any] = []

    def handler(event: tuple[str, ...], measurements: Any, metadata: Any, config: Any) -> None:
        received.append((event[1:], metadata.get("stream_id"), config))

    telemetry.attach_default_handler()
    telemetry.attach("my-handler", handler, {"my": "config"})
    await store.streams.append("user-123", -1, EVENTS)
    telemetry.detach("my-handler")
    telemetry.detach_default_handler()
    assert (("stream", "write", "stop"), "user-123", {"my": "config"}) in received


async def test_the_gateway(shoald: Shoald) -> None:
    await shoald._node.create_store("my_store")
    async with Gateway(*shoald.urls) as gateway:
        assert await gateway.append_events("my_store", "user-123", EVENTS) == 0
        (event,) = await gateway.stream_forward("my_store", "user-123", 0, 100)
        assert await gateway.get_version("my_store", "user-123") == 0
        mailbox: asyncio.Queue[Any] = asyncio.Queue()
        await gateway.save_subscription("my_store", "stream", "user-123", "projection", 0, mailbox)
        assert (await mailbox.get()).event_id == event.event_id
        await gateway.record_snapshot("my_store", "source", "user-123", 0, {"name": "Alice"})
        assert (await gateway.read_snapshot("my_store", "source", "user-123", 0)).data == {"name": "Alice"}
    await shoald._node.drop_store("my_store")


async def test_events_may_be_mappings_wherever_events_are_appended(store: Store) -> None:
    streams = store.streams
    same = {"event_type": "e", "data": 1, "tags": ["t"], "event_id": "one"}
    await streams.append("s", ANY_VERSION, [same, NewEvent("e", 2)])
    assert (await streams.append("s", ANY_VERSION, [NewEvent(**same)])).duplicate
    await streams.append_many([StreamWrite("other", ANY_VERSION, [{"event_type": "e", "data": 3}])])
    assert [event.data for event in await streams.read_by_event_types(["e"], {"limit": 2, "after": 1})] == [
        2,
        3,
    ]


@pytest.mark.parametrize(
    ("event", "pointer"),
    [
        ({"event_type": "e"}, "/events/1/data"),
        ({"data": 1}, "/events/1/event_type"),
        ({"event_type": "e", "data": 1, "a/b": 2}, "/events/1/a~1b"),
        ({"event_type": 7, "data": 1}, "/events/1/event_type"),
        ("e", "/events/1"),
    ],
)
async def test_a_mapping_that_is_not_an_event_is_refused(store: Store, event: Any, pointer: str) -> None:
    with pytest.raises(InvalidRequest) as refused:
        await store.streams.append("s", ANY_VERSION, [*EVENTS, event])
    assert refused.value.pointer == pointer
    assert not await store.streams.exists("s")


@pytest.mark.parametrize("options", [{"batch": 1}, {"count": 1, "limit": 1}, {"count": "all"}])
async def test_wrong_options_of_a_read_are_refused(store: Store, options: Any) -> None:
    with pytest.raises(InvalidRequest):
        await store.streams.read_by_event_types(["e"], options)


@pytest.mark.parametrize(
    ("options", "named"), [({"pools": 2}, {}), ("end", {}), ({"start_from": "end"}, {"start_from": 0})]
)
async def test_wrong_options_of_a_subscription_are_refused(store: Store, options: Any, named: Any) -> None:
    with pytest.raises(InvalidRequest):
        await store.subscriptions.subscribe("all", None, "everything", options, **named)
    with pytest.raises(InvalidRequest):
        await store.subscriptions.create("all", None, "everything", options, **named)
    assert await store.subscriptions.list() == []
