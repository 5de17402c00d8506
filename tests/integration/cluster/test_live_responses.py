"""A node that cannot serve a read ends its live responses, unless they asked for `local`."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager

import pytest
import pytest_asyncio

import shoal
from shoal.base.futures import cancel_and_wait
from shoal.errors import Timeout, Unavailable
from shoal.http.protocol import auth, interruption
from shoal.store.local import LocalStore
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.waiting import at_least, equal_to, eventually

pytestmark = pytest.mark.slow


@pytest_asyncio.fixture
async def cluster(tmp_path, monkeypatch):
    async with in_process_cluster(tmp_path, monkeypatch) as made:
        await made.grow(3)
        yield made


@pytest.fixture
def hurried(monkeypatch):
    monkeypatch.setattr(auth, "WATCH_S", 0.1)


def cut(cluster, monkeypatch, senders, receivers):
    """Lose all messages from `senders` to `receivers`, but keep the connections."""
    for name in senders:
        transport = cluster.up[name].node.transport

        def send(node_id, value, *, bulk=False, send=transport.send):
            return node_id in receivers or send(node_id, value, bulk=bulk)

        monkeypatch.setattr(transport, "send", send)


@asynccontextmanager
async def tail(member, query=""):
    headers = {"Accept": "text/event-stream"}
    async with member.http.session.get(f"{member.http.url}/v1/events{query}", headers=headers) as response:
        await response.content.readuntil(b"caught-up")
        yield response


async def reason(response):
    """Wait for the end of a live response, and return the code of its error."""
    problem = json.loads((await response.content.read()).partition(b"event: end\ndata: ")[2])
    assert problem["retryable"]
    return problem["code"]


@pytest.mark.usefixtures("hurried")
@pytest.mark.parametrize("name", ["n1", "n2"], ids=["leader", "follower"])
@pytest.mark.parametrize("fault", ["mute", "deaf", "both", "removed"])
async def test_a_member_without_the_others_ends_all_but_local_tails_and_waits(
    cluster, monkeypatch, name, fault
):
    member = cluster.up[name]
    others = cluster.up.keys() - {name}
    await member.http.call("PUT", "/v1/subscriptions/s", {"type": "all"})
    async with tail(member) as live, tail(member, "?consistency=local") as local:
        waits_locally = member.http.call("GET", "/v1/events?wait_for=9&wait_ms=60000&consistency=local")
        staying = [asyncio.create_task(each) for each in (local.content.read(), waits_locally)]
        waits = asyncio.gather(
            member.http.call("GET", "/v1/events?wait_for=9&wait_ms=60000"),
            member.http.call("POST", "/v1/subscriptions/s/pull", {"wait_ms": 60_000}),
        )
        await eventually(lambda: len(member.shoald._service.context.watchdog.blocks), at_least(5))
        if fault == "removed":
            await cluster.up["n3"].change("transfer-leader", node_id="n3")
            await cluster.up["n3"].change("leave", node_id=name)
        if fault in {"mute", "both"}:
            cut(cluster, monkeypatch, [name], others)
        if fault in {"deaf", "both"}:
            cut(cluster, monkeypatch, others, [name])
        assert await reason(live) == "unavailable"
        waited, pulled = await waits
        assert (waited.code, pulled.status) == ("unavailable", 503)
        assert not any(each.done() for each in staying)
        await cancel_and_wait(*staying)


@pytest.mark.usefixtures("hurried")
async def test_a_client_moves_its_tail_without_a_gap_and_reports_when_it_cannot(cluster, monkeypatch):
    told = []
    urls = [cluster.up[name].http.url for name in ("n2", "n3", "n1")]
    leader = cluster.up["n1"].http
    await leader.append("s", 0)
    async with (
        shoal.connect(*urls, on_tail=told.append) as store,
        store.streams.tail(shoal.EventFilter(), 0) as events,
    ):
        assert (await anext(events)).data == 0
        assert isinstance(await anext(events), shoal.CaughtUp)
        assert cluster.up["n2"].shoald._service.context.watchdog.blocks
        cut(cluster, monkeypatch, ["n1", "n3"], ["n2"])
        await leader.append("s", 1, 2)
        assert [(await anext(events)).data for _ in range(2)] == [1, 2]
        assert (type(told[0]), told[-1]) == (Unavailable, None)
        cut(cluster, monkeypatch, cluster.up, cluster.up)
        waiting = asyncio.ensure_future(anext(events))
        await eventually(lambda: isinstance(told[-1], Unavailable))
        await cancel_and_wait(waiting)


async def test_a_transfer_and_an_election_end_no_tail(cluster, monkeypatch):
    async with tail(cluster.up["n1"]) as first, tail(cluster.up["n3"]) as third:
        await cluster.up["n1"].change("transfer-leader", node_id="n2")
        cut(cluster, monkeypatch, ["n2"], ["n1", "n3"])
        await eventually(lambda: cluster.up["n1"].node.node.leadership.leader in {"n1", "n3"})
        await cluster.stop("n2")
        await (await cluster.leader()).http.append("s", "later")
        for response in (first, third):
            assert (await response.content.readuntil(b"later")).endswith(b"later")


@pytest.mark.parametrize("sign", ["large message", "new entries"])
async def test_a_member_behind_a_slow_link_keeps_its_tails(cluster, monkeypatch, sign):
    """Reads time out there, but the events do arrive."""
    member = cluster.up["n2"]
    watchdog = member.shoald._service.context.watchdog

    async def times_out(*_):
        raise Timeout("the entry was not applied in time")

    async with tail(member) as live:
        monkeypatch.setattr(LocalStore, "read_barrier", times_out)
        monkeypatch.setattr(member.node, "is_transferring", lambda: sign == "large message")
        # The test makes the checks itself, so that each follows a new entry however busy the machine is.
        for _ in range(2 * interruption.STUCK_CHECKS):
            if sign == "new entries":
                head = (await cluster.up["n1"].http.append("s", 1)).json["position"]
                await eventually(lambda: member.node.node.store("main").head, equal_to(head))
            watchdog._end_stuck()
            await asyncio.sleep(0)
        await cluster.up["n1"].http.append("s", "later")
        assert (await live.content.readuntil(b"later")).endswith(b"later")


@pytest.mark.usefixtures("hurried")
async def test_nodes_that_lose_nats_end_their_tails(tmp_path):
    pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")
    from tests.support.servers.jetstream_cluster import jetstream_cluster
    from tests.support.servers.nats import nats_servers

    with nats_servers(tmp_path / "nats") as servers:
        async with jetstream_cluster(tmp_path, servers.urls) as cluster:
            leader, follower = await cluster.grow(2)
            async with tail(leader) as first, tail(follower) as second:
                await asyncio.to_thread(servers.kill)
                assert [await reason(first), await reason(second)] == ["unavailable"] * 2
