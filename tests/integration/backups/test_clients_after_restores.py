"""One client that outlives restores of its store."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

import shoal
import shoal.sync
from shoal.client.channels.appends import AppendChannel
from shoal.errors import OtherHistory
from shoal.types import ANY_VERSION, Condition, EventFilter, NewEvent, Query, QueryItem, StreamWrite
from tests.support.fixtures.site import Site

pytestmark = pytest.mark.slow

ALL, QUERY, ONE = EventFilter(), Query((QueryItem(("e",)),)), [NewEvent("e", 1)]
KEPT, LOST = 210, 5


@dataclass
class Count:
    events: int = 0
    snapshot_revision = 1

    def apply(self, _event) -> None:
        self.events += 1


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("shoal.store.common.pages.PAGE_OF_ALL", 80)
    monkeypatch.setattr("shoal.store.api.decisions.fold.PAGE", 80)
    async with AsyncExitStack() as running:
        made = Site(tmp_path, running)
        await made.start()
        async with shoal.connect(made.url) as store:
            await store.streams.append("s", ANY_VERSION, ONE * KEPT)
        await made.back_up()
        yield made


@pytest.fixture
async def store(site):
    # With a second address, reads wait for the last position that the client has seen.
    async with shoal.connect(site.url, site.url.replace("127.0.0.1", "localhost")) as client:
        await client.streams.append("lost", ANY_VERSION, ONE * LOST)
        yield client


async def test_calls_without_a_position_work_after_each_restore(site, store, caplog) -> None:
    streams, first = store.streams, store.history
    for _ in range(2):
        await site.restore()
        assert not await streams.exists("lost")
        assert await streams.list_streams() == ["s"]
        assert len(await streams.read("s", count=None)) == len(await streams.read_all(count=None)) == KEPT
        assert (await streams.read("s", 10**9, 1, "backward"))[0].version == KEPT - 1
        assert len((await streams.query(QUERY)).events) == KEPT
        async with streams.tail(ALL) as new, streams.tail(ALL, 0) as whole:
            assert ((await anext(new)).position, (await anext(whole)).position) == (KEPT, 1)
        await store.decide("s", Count, lambda _: ONE)
        await store.decide("s", Count, lambda _: ONE, query=QUERY)
        assert await store.snapshots.exists("s")
        assert await store.load("s", Count) == Count(KEPT + 2)
    assert (store.history, caplog.text.count("was restored or recovered")) == (first, 2)


async def test_positions_stay_refused_after_the_client_has_read_past_them(site, store) -> None:
    streams, subscriptions, old = store.streams, store.subscriptions, KEPT + LOST
    await site.restore()
    await streams.append("s", ANY_VERSION, ONE * 2 * LOST)
    await streams.read_all(count=None)
    await subscriptions.create("all", None, "mail")

    async def reads_on(_state):
        return await streams.read_all(old)

    for call in (
        lambda: streams.read("s", old),
        lambda: streams.read_all(old),
        lambda: streams.query(QUERY, old, None),
        lambda: anext(streams.tail(ALL, old)),
        lambda: streams.append_many([StreamWrite("s", ANY_VERSION, ONE)], Condition(QUERY, old)),
        lambda: store.decide("s", Count, reads_on),
        lambda: subscriptions.subscribe("all", None, "other", start_from=old).__aenter__(),
        lambda: subscriptions.reset("mail", old),
        lambda: subscriptions.wait_for("mail", old, 0),
        lambda: subscriptions.parked_page("mail", old),
        lambda: subscriptions.pull("mail"),
        lambda: subscriptions.ack_through("mail", old),
    ):
        with pytest.raises(OtherHistory) as refused:
            await call()
    assert len((await streams.query(QUERY, old, history=refused.value.actual_history)).events) == LOST


async def test_a_client_waits_for_its_new_appends_until_the_next_restore(site, store) -> None:
    await site.restore()
    async with shoal.connect(site.url) as other:
        await other.decide("n", Count, lambda _: ONE, command_id="repeated")
        await other.streams.append("n", ANY_VERSION, ONE)
    results = [
        await store.decide("n", Count, lambda _: ONE, command_id="repeated"),
        await store.decide("n", Count, lambda _: []),
        await store.streams.append("n", ANY_VERSION, ONE),
        await store.streams.append_many([StreamWrite("n", ANY_VERSION, ONE)]),
    ]
    async with store.subscriptions.subscribe("stream", "n", "mail") as consumer:
        for _ in results:
            await consumer.ack(await anext(consumer))
    for result in results:
        assert type(result.position) is int
        await store.subscriptions.wait_for("mail", result.position)
    async with store.streams.tail(ALL, 0, "n") as tail:
        await anext(tail)
        await site.restore()
        for result in results:
            with pytest.raises(OtherHistory):
                await store.subscriptions.wait_for("mail", result.position)
        with pytest.raises(OtherHistory):
            _ = [each async for each in tail]


@pytest.mark.parametrize("channel", ["closed", "open", "outlasting"])
async def test_a_decision_is_not_stored_in_another_history(site, channel, monkeypatch) -> None:
    async def decision(_state):
        if channel == "outlasting":
            monkeypatch.setattr("shoal.node.node.history_id", lambda *_: "recovered")
        else:
            await site.restore()
        if channel == "open":
            await store.streams.append("other", ANY_VERSION, ONE)
        return ONE

    async with shoal.connect(site.url) as store:
        await store.streams.append("other", ANY_VERSION, ONE)
        with pytest.raises(OtherHistory):
            await store.decide("s", Count, decision)
        assert await store.streams.get_version("s") == KEPT - 1


async def test_a_decision_saves_no_snapshot_in_another_history(site, store, monkeypatch) -> None:
    save = store.snapshots.save

    async def late(*arguments):
        await site.restore()
        await save(*arguments)

    monkeypatch.setattr(store.snapshots, "save", late)
    await store.decide("s", Count, lambda _: ONE)
    assert (site.cards, await store.snapshots.list("s")) == (1, [])


async def test_a_client_that_only_decides_uses_the_channel(site, monkeypatch) -> None:
    sent, send = [], AppendChannel.send
    monkeypatch.setattr(
        AppendChannel, "send", lambda *arguments: sent.append(arguments[-1]) or send(*arguments)
    )
    async with shoal.connect(site.url, attempt_ms=30_000) as store:
        await store.decide("s", Count, lambda _: ONE)
    assert [each.outcome.version for each in sent] == [KEPT]


async def test_each_thread_keeps_the_history_of_its_own_decision(site) -> None:
    loop = asyncio.get_running_loop()

    async def meanwhile(store):
        await site.restore()
        await asyncio.to_thread(store.decide, "other", Count, lambda _: ONE, query=QUERY)
        return ONE

    def program():
        with shoal.sync.connect(site.url) as store:
            with pytest.raises(OtherHistory):
                store.decide(
                    "s", Count, lambda _: asyncio.run_coroutine_threadsafe(meanwhile(store), loop).result()
                )
            assert (store.load("s", Count), store.load("other", Count)) == (Count(KEPT), Count(1))

    await asyncio.to_thread(program)
