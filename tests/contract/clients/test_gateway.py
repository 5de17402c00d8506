"""Tests the gateway, an HTTP client with the API of the Erlang event store erl-esdb.

The results are checked through an embedded store.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from shoal.errors import (
    AlreadyExists,
    BeginningRemoved,
    InvalidRequest,
    LeaseExpired,
    NotFound,
    StreamNotFound,
    WrongExpectedVersion,
)
from shoal.gateway import Gateway
from shoal.server.shoald import Shoald
from shoal.store.api import Store
from shoal.types import Event, NewEvent
from tests.support.fakes.scripted_node import ScriptedNode, json_response

STORE = "gater"
STORE_METHODS = {
    "append_events": ("store_id", "stream_id", "expected_and_events"),
    "get_events": ("store_id", "stream_id", "start", "count", "direction"),
    "stream_forward": ("store_id", "stream_id", "start", "count"),
    "stream_backward": ("store_id", "stream_id", "start", "count"),
    "get_version": ("store_id", "stream_id"),
    "get_streams": ("store_id",),
    "delete_stream": ("store_id", "stream_id"),
    "read_by_event_types": ("store_id", "event_types", "batch_size"),
    "read_by_tags": ("store_id", "tags", "match", "batch_size"),
    "read_all_global": ("store_id", "offset", "limit"),
    "read_until": ("store_id", "stream_id", "timestamp", "opts"),
    "read_range": ("store_id", "stream_id", "from_timestamp", "to_timestamp", "opts"),
    "version_at": ("store_id", "stream_id", "timestamp"),
    "has_events": ("store_id",),
    "get_subscriptions": ("store_id",),
    "get_subscription": ("store_id", "subscription_name"),
    "save_subscription": (
        "store_id",
        "type",
        "selector",
        "subscription_name",
        "start_from",
        "subscriber",
        "options",
    ),
    "remove_subscription": ("store_id", "type", "selector", "subscription_name"),
    "ack_event": ("store_id", "stream_id", "subscription_name", "event_number"),
    "record_snapshot": ("store_id", "source_uuid", "stream_id", "version", "data", "metadata"),
    "read_snapshot": ("store_id", "source_uuid", "stream_id", "version"),
    "delete_snapshot": ("store_id", "source_uuid", "stream_id", "version"),
    "list_snapshots": ("store_id", "source_uuid", "stream_id"),
}
CLUSTER_METHODS = (
    "list_stores",
    "health",
    "quick_health_check",
    "verify_cluster_consistency",
    "verify_membership_consensus",
    "check_raft_log_consistency",
)


@pytest_asyncio.fixture(loop_scope="session")
async def embedded_store(shoald: Shoald) -> AsyncIterator[Store]:
    """The empty store behind the gateway."""
    await shoald._node.create_store(STORE)
    yield shoald._node.store(STORE)
    await shoald._node.drop_store(STORE)


@pytest_asyncio.fixture(loop_scope="session")
async def gateway(shoald: Shoald, embedded_store: Store) -> AsyncIterator[Gateway]:
    async with Gateway(*shoald.urls) as made:
        yield made


def sent(*numbers: int, kind: str = "e", tags: list[str] | None = None) -> list[NewEvent]:
    return [NewEvent(kind, n, tags=tags) for n in numbers]


@pytest.mark.parametrize("name", STORE_METHODS)
async def test_every_method_has_the_parameters_of_erl_esdb(name: str) -> None:
    parameters = tuple(inspect.signature(getattr(Gateway, name)).parameters)[1:]
    assert tuple(each for each in parameters if each not in {"allow_removed", "force"}) == STORE_METHODS[name]


async def test_the_gateway_has_no_other_public_methods() -> None:
    public = {name for name, value in vars(Gateway).items() if inspect.iscoroutinefunction(value)}
    assert {name for name in public if not name.startswith("_")} == {
        *STORE_METHODS,
        *CLUSTER_METHODS,
        "close",
    }


async def test_appending_and_reading(gateway: Gateway, embedded_store: Store) -> None:
    assert not await gateway.has_events(STORE)
    assert await gateway.append_events(STORE, "s", sent(0, 1)) == 1
    assert await gateway.append_events(STORE, "s", 1, sent(2)) == 2
    assert await gateway.has_events(STORE)
    assert await gateway.get_version(STORE, "s") == 2
    assert await gateway.get_version(STORE, "missing") == -1
    assert [event.data for event in await gateway.stream_forward(STORE, "s", 1, 9)] == [1, 2]
    assert [event.data for event in await gateway.stream_backward(STORE, "s", 1, 9)] == [1, 0]
    assert [event.data for event in await gateway.get_events(STORE, "s", 9, 1, "backward")] == [2]
    assert [event.data for event in await gateway.read_all_global(STORE, 1, 1)] == [1]
    stored, read = await embedded_store.streams.read("s"), await gateway.get_events(STORE, "s", 0, 9)
    assert [event.event_id for event in stored] == [event.event_id for event in read]
    with pytest.raises(StreamNotFound):
        await gateway.stream_forward(STORE, "missing", 0, 1)


async def test_reading_by_time(gateway: Gateway) -> None:
    times = [NewEvent("e", n, occurred_at=n * 1_000_000) for n in range(5)]
    await gateway.append_events(STORE, "s", times)
    assert [event.data for event in await gateway.read_until(STORE, "s", 2_000_000)] == [0, 1, 2]
    backward = {"direction": "backward", "limit": 2}
    assert [event.data for event in await gateway.read_range(STORE, "s", 1, 9_000_000, backward)] == [4, 3]
    assert await gateway.read_range(STORE, "s", 3_000_000, 1) == []
    assert await gateway.version_at(STORE, "s", 3_500_000) == 3
    assert await gateway.version_at(STORE, "s", -1) == -1
    with pytest.raises(InvalidRequest, match="opts are direction and limit"):
        await gateway.read_until(STORE, "s", 1, {"count": 2})


@pytest.mark.parametrize(
    ("expected", "on_missing", "on_two"),
    [
        (-1, True, False),
        ("no_stream", True, False),
        (-2, True, True),
        ("any", True, True),
        (-4, False, True),
        ("stream_exists", False, True),
        (0, False, False),
        (1, False, True),
    ],
)
async def test_expected_versions_are_accepted_as_numbers_and_as_names(
    gateway: Gateway, embedded_store: Store, expected: int | str, on_missing: bool, on_two: bool
) -> None:
    await embedded_store.streams.append("two", -1, sent(0, 1))
    for stream_id, fine in (("missing", on_missing), ("two", on_two)):
        before = await embedded_store.streams.get_version(stream_id)
        if fine:
            assert await gateway.append_events(STORE, stream_id, expected, sent(7)) == before + 1
        else:
            with pytest.raises(WrongExpectedVersion):
                await gateway.append_events(STORE, stream_id, expected, sent(7))
            assert await embedded_store.streams.get_version(stream_id) == before


@pytest.mark.parametrize("given", [(), (-1, [], "more"), ("sometimes", sent(1))])
async def test_invalid_arguments_of_an_append_are_refused(
    gateway: Gateway, given: tuple[object, ...]
) -> None:
    with pytest.raises(InvalidRequest):
        await gateway.append_events(STORE, "s", *given)


async def test_streams_by_page_types_and_tags(gateway: Gateway, embedded_store: Store) -> None:
    for number, stream_id in enumerate(["a", "b", "c", "d", "e"]):
        await embedded_store.streams.append(
            stream_id, -1, sent(number, kind=f"k{number % 2}", tags=[stream_id, "x"])
        )
    assert await gateway.get_streams(STORE) == ["a", "b", "c", "d", "e"]
    assert [event.data for event in await gateway.read_by_event_types(STORE, ["k1"])] == [1, 3]
    assert [event.data for event in await gateway.read_by_tags(STORE, ["a", "b"])] == [0, 1]
    assert [event.data for event in await gateway.read_by_tags(STORE, ["a", "x"], "all")] == [0]
    assert [event.data for event in await gateway.read_by_tags(STORE, ["x"], batch_size=3)] == [0, 1, 2]
    await gateway.delete_stream(STORE, "a")
    assert await gateway.get_streams(STORE) == ["b", "c", "d", "e"]


async def test_removed_events_raise_unless_they_are_accepted(gateway: Gateway, embedded_store: Store) -> None:
    await embedded_store.streams.append("s", -1, sent(0, 1, 2, 3, tags=["x"]))
    await embedded_store.streams.scavenge("s", keep_versions=2, require_snapshot=False)
    for read, arguments in (
        (gateway.get_events, ("s", 1, 9)),
        (gateway.stream_forward, ("s", 1, 9)),
        (gateway.read_by_event_types, (["e"],)),
        (gateway.read_by_tags, (["x"],)),
        (gateway.read_until, ("s", "2999-01-01T00:00:00Z")),
    ):
        with pytest.raises(BeginningRemoved):
            await read(STORE, *arguments)
        assert [event.data for event in await read(STORE, *arguments, allow_removed=True)] == [2, 3]
    with pytest.raises(BeginningRemoved):
        await gateway.stream_backward(STORE, "s", 2, 9)
    assert len(await gateway.stream_backward(STORE, "s", 2, 9, allow_removed=True)) == 1
    assert await gateway.version_at(STORE, "s", "2000-01-01T00:00:00Z", allow_removed=True) == -1
    assert [event.data for event in await gateway.stream_forward(STORE, "s", 0, 9)] == [2, 3]
    assert [event.data for event in await gateway.read_all_global(STORE, 1, 9)] == [2, 3]


async def test_subscriptions(gateway: Gateway, embedded_store: Store) -> None:
    saved = await gateway.save_subscription(STORE, "stream", "s", "sub", 0, max_in_flight=7)
    assert (
        saved == await gateway.get_subscription(STORE, "sub") == await embedded_store.subscriptions.get("sub")
    )
    assert saved.options.max_in_flight == 7
    assert await gateway.get_subscriptions(STORE) == [saved]
    with pytest.raises(AlreadyExists):
        await gateway.save_subscription(STORE, "stream", "other", "sub")
    await embedded_store.streams.append("s", -1, sent(0))
    with pytest.raises(LeaseExpired):
        await gateway.ack_event(STORE, "s", "sub", 0)
    async with gateway.store(STORE).subscriptions.subscribe("stream", "s", "sub", max_in_flight=7) as events:
        event = await anext(events)
        assert await gateway.ack_event(STORE, "s", "sub", event.version) == event.position
    for _ in range(2):
        await gateway.remove_subscription(STORE, "stream", "s", "sub")
    assert await embedded_store.subscriptions.list() == []
    with pytest.raises(NotFound):
        await gateway.remove_subscription("no-such-store", "stream", "s", "sub")


async def test_a_subscriber_gets_events_until_another_takes_its_place(
    gateway: Gateway, embedded_store: Store
) -> None:
    first, second = asyncio.Queue[Event](), asyncio.Queue[Event]()
    await gateway.save_subscription(STORE, "stream", "s", "sub", 0, first)
    await embedded_store.streams.append("s", -1, sent(0))
    assert (await first.get()).data == 0

    async def handle(event: Event) -> None:
        second.put_nowait(event)

    await gateway.save_subscription(STORE, "stream", "s", "sub", 0, handle)
    await embedded_store.streams.append("s", 0, sent(1))
    assert (await second.get()).data == 1
    assert first.empty()
    await gateway.remove_subscription(STORE, "stream", "s", "sub")
    assert await embedded_store.subscriptions.list() == []


async def test_the_error_that_ends_a_subscriber_is_logged(
    gateway: Gateway, embedded_store: Store, caplog: pytest.LogCaptureFixture
) -> None:
    got = asyncio.Queue[Event]()
    await embedded_store.streams.append("s", -1, sent(0))
    await gateway.save_subscription(STORE, "stream", "s", "sub", 0, got)
    await got.get()
    (serving,) = gateway._serving.values()
    await embedded_store.subscriptions.unsubscribe("sub")
    await serving
    assert "gets no more events" in caplog.text


async def test_a_subscriber_that_cannot_receive_events_is_refused(
    gateway: Gateway, embedded_store: Store
) -> None:
    with pytest.raises(InvalidRequest, match="subscriber"):
        await gateway.save_subscription(STORE, "stream", "s", "sub", 0, "me")
    assert await embedded_store.subscriptions.list() == []


async def test_snapshots(gateway: Gateway, embedded_store: Store) -> None:
    await embedded_store.streams.append("s", -1, sent(0, 1))
    for version in (1, 0):
        await gateway.record_snapshot(STORE, "any", "s", version, {"at": version}, {"by": "me"})
    assert await gateway.list_snapshots(STORE, "other", "s") == await embedded_store.snapshots.list("s")
    loaded = await gateway.read_snapshot(STORE, "any", "s", 0)
    assert (loaded.version, loaded.data, loaded.metadata) == (0, {"at": 0}, {"by": "me"})
    for _ in range(2):
        await gateway.delete_snapshot(STORE, "any", "s", 0)
    with pytest.raises(NotFound):
        await gateway.read_snapshot(STORE, "any", "s", 0)
    assert [saved.version for saved in await gateway.list_snapshots(STORE, "any", "s")] == [1]


async def test_the_store_list_and_the_health_checks(gateway: Gateway) -> None:
    assert STORE in await gateway.list_stores()
    assert (await gateway.health())["level"] in {"ok", "elevated", "critical"}
    assert (await gateway.quick_health_check())["status"] == "ready"
    assert (await gateway.check_raft_log_consistency())["ok"]


async def test_the_cluster_checks_return_what_the_node_reports(clustered_gateway: Gateway) -> None:
    members = [{"id": "A", "url": "http://a", "role": "leader", "alive": True}]
    assert (await clustered_gateway.verify_cluster_consistency())["quorum"]["margin"] == 0
    assert await clustered_gateway.verify_membership_consensus() == members


@pytest_asyncio.fixture(loop_scope="session")
async def clustered_gateway() -> AsyncIterator[Gateway]:
    """A gateway to a fake node that reports a cluster. The real server that the tests share is a single node."""
    members = [{"id": "A", "url": "http://a", "role": "leader", "alive": True}]
    quorum = {"size": 1, "alive": 1, "margin": 0}
    async with ScriptedNode() as node:
        node.cluster = json_response(
            {"node_id": "A", "leader": "A", "members": members, "quorum": quorum, "latest_level": 9}
        )
        async with Gateway(node.url) as made:
            yield made


async def test_removing_a_subscription_of_another_type_does_not_stop_the_subscriber(
    gateway: Gateway, embedded_store: Store
) -> None:
    got = asyncio.Queue[Event]()
    await gateway.save_subscription(STORE, "stream", "other-type", "sub", 0, got)
    await gateway.remove_subscription(STORE, "event_type", "other-type", "sub")
    assert gateway._serving
    await embedded_store.streams.append("other-type", -1, sent(0))
    assert (await got.get()).data == 0
    await gateway.remove_subscription(STORE, None, None, "sub")
    assert await embedded_store.subscriptions.list() == []


async def test_a_subscriber_can_replace_itself_and_remove_its_subscription(
    gateway: Gateway, embedded_store: Store
) -> None:
    removed = asyncio.Event()

    async def remove(_: Event) -> None:
        await gateway.remove_subscription(STORE, "stream", "once", "sub")
        removed.set()

    async def replace(_: Event) -> None:
        await gateway.save_subscription(STORE, "stream", "once", "sub", 0, remove)
        await asyncio.Event().wait()  # The event stays unacknowledged, so the next subscriber gets it.

    await embedded_store.streams.append("once", -1, sent(0))
    await gateway.save_subscription(STORE, "stream", "once", "sub", 0, replace)
    await asyncio.wait_for(removed.wait(), 8)
    assert await embedded_store.subscriptions.list() == []


async def test_a_subscriber_may_accept_another_selector_and_pool_size(
    gateway: Gateway, embedded_store: Store
) -> None:
    got = asyncio.Queue[Event]()
    await embedded_store.subscriptions.create("stream", "s", "sub")
    await embedded_store.streams.append("s", -1, sent(0))
    await gateway.save_subscription(STORE, "stream", "t", "sub", None, got, any_selector=True, pool_size=2)
    assert (await asyncio.wait_for(got.get(), 10)).data == 0
