"""A read without a count returns all events, or raises. `count=None` has no limit."""

from __future__ import annotations

import asyncio

import pytest

import shoal.sync
from shoal.errors import InvalidRequest
from shoal.gateway import Gateway
from shoal.types import ANY_VERSION, NewEvent, Query, QueryItem

READS = [
    ("read", ("s",)),
    ("read_all", ()),
    ("read_by_event_types", (["e"],)),
    ("read_by_tags", (["t"],)),
    ("query", (Query((QueryItem(tags=("t",)),)),)),
]


def events(count: int) -> list[NewEvent]:
    return [NewEvent("e", number, tags=["t"]) for number in range(count)]


async def length(store, name, arguments, **options) -> int:
    found = await getattr(store.streams, name)(*arguments, **options)
    return len(found.events if name == "query" else found)


async def test_a_read_without_a_count_returns_all_events(store):
    await store.streams.append("s", ANY_VERSION, events(250))
    for name, arguments in READS:
        assert await length(store, name, arguments) == 250
        assert await length(store, name, arguments, count=100) == 100
    assert len(await store.streams.read("s", direction="backward")) == 250
    assert len(await store.streams.read_by_event_types(["e"], {"after": 10})) == 240


@pytest.mark.slow
async def test_beyond_ten_thousand_events_it_raises_and_its_advice_works(shoald):
    await shoald._node.create_store("many")
    store = shoald._node.store("many")
    await store.streams.append("s", ANY_VERSION, events(10_000))
    for name, arguments in READS:
        assert await length(store, name, arguments) == 10_000
    await store.streams.append("s", ANY_VERSION, events(1))
    for name, arguments in READS:
        with pytest.raises(InvalidRequest, match=r"10,000 events.*count=None"):
            await length(store, name, arguments)
        assert await length(store, name, arguments, count=None) == 10_001
        assert await length(store, name, arguments, count=10_000) == 10_000

    def read_blocking() -> None:
        with shoal.sync.connect(*shoald.urls, store="many") as blocking:
            assert len(blocking.streams.read("s", 1)) == 10_000
            with pytest.raises(InvalidRequest, match="count=None"):
                blocking.streams.read("s")

    await asyncio.to_thread(read_blocking)
    async with Gateway(*shoald.urls) as gateway:
        with pytest.raises(InvalidRequest, match="batch_size"):
            await gateway.read_by_tags("many", ["t"])
        with pytest.raises(InvalidRequest, match="batch_size"):
            await gateway.read_by_event_types("many", ["e"])
        assert len(await gateway.read_by_event_types("many", ["e"], None)) == 10_001
    await shoald._node.drop_store("many")


async def test_a_few_large_events_raise_too(store, monkeypatch):
    monkeypatch.setattr("shoal.store.common.pages.DEFAULT_BYTES", 2**20)
    large = NewEvent("e", "x" * 400_000, tags=["t"])
    await store.streams.append("s", ANY_VERSION, [large, large])
    assert len(await store.streams.read("s")) == 2
    await store.streams.append("s", ANY_VERSION, [large])
    for name, arguments in READS:
        with pytest.raises(InvalidRequest, match="1 MiB"):
            await length(store, name, arguments)
        assert await length(store, name, arguments, count=None) == 3


async def test_all_parked_events_are_listed(store):
    subscriptions = store.subscriptions
    await store.streams.append("s", ANY_VERSION, events(101))
    await subscriptions.create("stream", "s", "all", ordered=False)
    parked = 0
    while parked < 101:
        pulled = await subscriptions.pull("all", 101, 1_000)
        await subscriptions.nack("all", [event.lease for event in pulled], "park")
        parked += len(pulled)
    assert len(await subscriptions.parked("all")) == 101
    assert len(await subscriptions.parked("all", count=7)) == 7
