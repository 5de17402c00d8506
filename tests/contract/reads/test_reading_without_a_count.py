"""A read without a count returns 100 events and warns if it left some out. `count=None` reads all."""

from __future__ import annotations

import asyncio

import pytest

import shoal.sync
from shoal.errors import TruncatedReadWarning
from shoal.gateway import Gateway
from shoal.types import ANY_VERSION, NewEvent

READS = [
    ("read", ("s",)),
    ("read_all", ()),
    ("read_by_event_types", (["e"],)),
    ("read_by_tags", (["t"],)),
]


def events(count: int) -> list[NewEvent]:
    return [NewEvent("e", number, tags=["t"]) for number in range(count)]


async def test_only_a_read_truncated_by_the_default_count_warns(store):
    streams = store.streams
    await streams.append("s", ANY_VERSION, events(100))
    for name, arguments in READS:
        assert len(await getattr(streams, name)(*arguments)) == 100  # any warning would fail the test
    await streams.append("other", ANY_VERSION, [NewEvent("other", 1)])
    assert len(await streams.read_by_tags(["t"])) == 100
    await streams.append("s", ANY_VERSION, events(1))
    for name, arguments in READS:
        read = getattr(streams, name)
        with pytest.warns(TruncatedReadWarning, match="count=None") as caught:
            assert len(await read(*arguments)) == 100
        assert [each.filename for each in caught] == [__file__]
        assert len(await read(*arguments, count=100)) == 100
        assert len(await read(*arguments, count=None)) == (102 if name == "read_all" else 101)
    with pytest.warns(TruncatedReadWarning):
        await streams.read("s", direction="backward")
    with pytest.warns(TruncatedReadWarning):
        await streams.read_by_event_types(["e"], {"after": 0})


async def test_the_list_of_parked_events_warns_too(store):
    subscriptions = store.subscriptions
    await store.streams.append("s", ANY_VERSION, events(101))
    await subscriptions.create("stream", "s", "all")
    parked = 0
    while parked < 101:
        pulled = await subscriptions.pull("all", 101, 1_000)
        await subscriptions.nack("all", [event.lease for event in pulled], "park")
        parked += len(pulled)
    with pytest.warns(TruncatedReadWarning):
        assert len(await subscriptions.parked("all")) == 100
    assert len(await subscriptions.parked("all", count=None)) == 101


@pytest.mark.slow
async def test_the_gateway_and_blocking_calls_warn_at_the_line_of_their_caller(shoald):
    await shoald._node.create_store("truncated")

    def read_blocking() -> None:
        with shoal.sync.connect(*shoald.urls, store="truncated") as store:
            assert len(store.streams.read("s")) == 100
            assert len(store.streams.read("s", count=None)) == 1_001

    async with Gateway(*shoald.urls) as gateway:
        await gateway.append_events("truncated", "s", events(1_001))
        with pytest.warns(TruncatedReadWarning) as from_gateway:
            assert len(await gateway.read_by_tags("truncated", ["t"])) == 1_000
        assert len(await gateway.read_by_event_types("truncated", ["e"], None)) == 1_001
    with pytest.warns(TruncatedReadWarning) as from_blocking:
        await asyncio.to_thread(read_blocking)
    assert [each.filename for each in (*from_gateway, *from_blocking)] == [__file__] * 2
    await shoald._node.drop_store("truncated")
