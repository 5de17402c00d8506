"""A client follows its own store through every history, and neither it nor a lease has an effect in another."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import shoal
import shoal.sync
from shoal.errors import OtherHistory, ShoalError
from shoal.gateway import Gateway
from shoal.types import ANY_VERSION, EventFilter, NewEvent, StreamWrite
from shoal_device import agent, summaries
from shoal_device.monitor import Settings
from shoal_device.readings import PsutilBoard
from shoal_host.local.agent import show_readings
from shoal_host.local.node import LocalNode
from shoal_host.local.own_token import OwnToken
from tests.support.fixtures.site import Site
from tests.support.waiting import containing, eventually

pytestmark = pytest.mark.slow

ALL, ONE = EventFilter(), [NewEvent("e", 1)]


@pytest.fixture
async def site(tmp_path: Path):
    async with AsyncExitStack() as running:
        made = Site(tmp_path, running)
        await made.start()
        await made.node.append("s", 1)
        await made.back_up()
        yield made


async def recreate(site: Site) -> None:
    for method in ("DELETE", "PUT"):
        assert (await site.node.call(method, "/v1/stores/main")).status < 300


async def other_data(site: Site) -> None:
    await site.wipe()
    await site.node.append("s", 1, 2, 3)


async def restored_other_data(site: Site) -> None:
    await other_data(site)
    await site.back_up()
    await site.restore()


async def head(site: Site) -> int:
    return (await site.node.call("GET", "/v1/events")).json["head"]


def addresses(site: Site, count: int) -> list[str]:
    return [site.url, site.url.replace("127.0.0.1", "localhost")][:count]


async def first_of(opened):
    async with opened as items:
        return await anext(items)


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("change", [Site.wipe, recreate, other_data, restored_other_data])
async def test_every_call_is_refused_in_another_store(site, change, count) -> None:
    async with shoal.connect(*addresses(site, count)) as store:
        streams, subscriptions = store.streams, store.subscriptions
        for _ in range(3):  # The later calls use the channels.
            await streams.append("s", ANY_VERSION, ONE)
            await streams.read("s")
        await change(site)
        before = await head(site)
        for call in 2 * (
            lambda: streams.append("s", ANY_VERSION, ONE),
            lambda: streams.append_many([StreamWrite("s", ANY_VERSION, ONE)]),
            lambda: streams.read("s"),
            lambda: streams.exists("s"),
            streams.read_all,
            lambda: streams.delete("s"),
            lambda: first_of(streams.tail(ALL)),
            lambda: first_of(streams.tail(ALL, 0)),
            lambda: store.snapshots.save("s", 0, "state"),
            lambda: subscriptions.create("all", None, "mail"),
            lambda: first_of(subscriptions.subscribe("all", None, "mail")),
        ):
            with pytest.raises(OtherHistory, match="has another store"):
                await call()
        async with shoal.connect(site.url) as new:
            assert (await head(site), await new.subscriptions.list()) == (before, [])


@pytest.mark.parametrize("count", [1, 2])
async def test_a_client_follows_each_history_of_its_store_also_after_a_refusal(site, count) -> None:
    async with shoal.connect(*addresses(site, count)) as store:
        await store.streams.read("s")
        for change in (site.restore, site.restore, site.salvage, site.restore):
            await site.wipe()
            with pytest.raises(OtherHistory):
                await store.streams.append("s", ANY_VERSION, ONE)
            await change()
            assert await store.streams.append("s", ANY_VERSION, ONE) == 1
            assert len(await store.streams.read("s")) == 2


async def test_a_client_follows_several_restores_that_it_has_not_seen(site) -> None:
    async with shoal.connect(site.url) as store:
        await store.streams.read("s")
        for change in (site.restore, site.salvage, site.restore):
            await change()
            await site.back_up()
        assert await store.streams.append("s", ANY_VERSION, ONE) == 1


async def test_a_client_returns_to_its_store_when_the_right_directory_is_back(site) -> None:
    async with shoal.connect(site.url) as store:
        first = await store.streams.append("s", ANY_VERSION, ONE)
        await site.wipe()
        with pytest.raises(OtherHistory):
            await store.streams.read("s")
        await site.start(0)
        await store.streams.append("s", ANY_VERSION, ONE)
        assert len(await store.streams.read_all(first.position)) == 1


async def test_a_store_that_is_created_after_a_restore_is_not_the_one_that_the_backup_lacks(site) -> None:
    await site.node.call("PUT", "/v1/stores/shop")
    async with shoal.connect(site.url, store="shop") as store:
        await store.streams.append("s", ANY_VERSION, ONE)
        await site.restore()
        await site.node.call("PUT", "/v1/stores/shop")
        with pytest.raises(OtherHistory):
            await store.streams.append("s", ANY_VERSION, ONE)


async def test_a_foreign_node_gets_nothing_while_the_own_one_is_down(site, tmp_path) -> None:
    async with AsyncExitStack() as running:
        foreign = Site(tmp_path / "foreign", running)
        await foreign.start()
        async with shoal.connect(site.url, foreign.url, timeout_ms=1_000) as store:
            await store.streams.append("s", ANY_VERSION, ONE)
            await site.running.aclose()
            with pytest.raises(ShoalError):
                await store.streams.append("s", ANY_VERSION, ONE)
            await site.start()
            assert await store.streams.append("s", ANY_VERSION, ONE) == 2
        assert await head(foreign) == 0


@pytest.mark.parametrize("kind", ["tail", "consumer"])
async def test_a_running_reader_ends_when_another_store_has_grown_past_it(site, kind) -> None:
    got = []

    async def read(opened):
        async with opened as events:
            async for event in events:
                got.append(event.position)
                if len(got) == 1:
                    await other_data(site)

    async with shoal.connect(site.url) as store:
        tail = kind == "tail"
        with pytest.raises(OtherHistory):
            await read(
                store.streams.tail(ALL, 0) if tail else store.subscriptions.subscribe("all", None, "m")
            )
    assert set(got) == {1}


async def test_the_blocking_client_and_the_gateway_keep_to_their_store(site) -> None:
    blocking = await asyncio.to_thread(shoal.sync.connect, site.url)
    async with Gateway(site.url) as gateway, AsyncExitStack() as stack:
        stack.push_async_callback(asyncio.to_thread, blocking.close)
        calls = (
            lambda: asyncio.to_thread(blocking.streams.append, "s", ANY_VERSION, ONE),
            lambda: gateway.append_events("main", "s", ONE),
        )
        assert [await call() for call in calls] == [1, 2]
        await site.wipe()
        for call in calls:
            with pytest.raises(OtherHistory):
                await call()
        await site.restore()
        assert [await call() for call in calls] == [1, 2]


@pytest.mark.parametrize("change", [Site.restore, Site.salvage, Site.wipe, recreate])
async def test_a_lease_of_another_history_settles_nothing_over_plain_http(site, change) -> None:
    async def pulled(*streams):
        async with shoal.connect(site.url) as store:
            await store.subscriptions.create("event_type", "e", "mail")
            for stream_id in streams:
                await store.streams.append(stream_id, ANY_VERSION, ONE)
            return [each.lease for each in await store.subscriptions.pull("mail")]

    async def refusals():
        return {
            (await site.node.call("POST", f"/v1/subscriptions/mail/{route}", {"leases": old, **body})).code
            for route, body in (
                ("ack", {}),
                ("extend", {}),
                *(("nack", {"action": action}) for action in ("retry", "park", "skip")),
            )
        }

    await pulled()
    await site.back_up()
    for _ in range(2):  # The lease then has a term that the next history has not reached.
        await site.start()
    old = await pulled("lost")
    await change(site)
    new = await pulled("new", "newer")
    assert await refusals() == {"lease-expired"}
    for _ in range(3):  # It now looks like the lease of a former leader.
        await site.start()
    assert await refusals() == {"lease-expired"}
    assert len(await pulled()) == len(new) == 2


async def test_a_lease_outlasts_a_restart_of_a_restored_store(site) -> None:
    await site.restore()
    async with shoal.connect(site.url) as store:
        await store.subscriptions.create("all", None, "mail")
        (event,) = await store.subscriptions.pull("mail")
        await site.start()
        await store.subscriptions.ack_leases("mail", [event.lease])
        assert await store.subscriptions.pull("mail") == []
        await store.subscriptions.wait_for("mail", event.position)


@pytest.mark.parametrize("change", [Site.wipe, Site.restore])
async def test_the_agent_connects_again_and_says_so(site, change, monkeypatch) -> None:
    said, stop, polls = [], asyncio.Event(), []
    poll = summaries.Summaries.poll

    async def counted(self):
        more = await poll(self)
        polls.append((site.cards, self._next))
        return more

    monkeypatch.setattr(agent, "report", said.append)
    monkeypatch.setattr(summaries, "POLL_S", 0.05)
    monkeypatch.setattr(summaries.Summaries, "poll", counted)
    board = await asyncio.to_thread(PsutilBoard)
    recording = asyncio.create_task(agent.record(site.url, "main", Settings("n", 0.05), board, stop))
    try:
        await eventually(lambda: any(read for _, read in polls))
        await change(site)
        await eventually(lambda: any(card and read for card, read in polls))
    finally:
        stop.set()
        await recording
    assert any("summaries connect again" in line for line in said)
    assert any(line.startswith("connecting again") for line in said) == (change is Site.wipe)


async def test_readings_are_shown_from_another_store(site, tmp_path, capsys) -> None:
    async def shown_after_a_reading():
        async with shoal.connect(site.url) as store:
            await store.streams.append("board-n1", ANY_VERSION, [NewEvent("board_measured", {})])
        return capsys.readouterr().out

    node = LocalNode("n1", site.url, tmp_path, None, OwnToken(tmp_path, None))
    showing = asyncio.create_task(show_readings(node))
    await eventually(shown_after_a_reading, containing("#"))
    await site.wipe()
    await eventually(lambda: capsys.readouterr().err, containing("connecting again"))
    await eventually(shown_after_a_reading, containing("#"))
    showing.cancel()
    await asyncio.wait([showing])
