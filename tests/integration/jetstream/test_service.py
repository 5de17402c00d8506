"""Tests whole nodes that share one NATS server: requests through a follower, and nodes that join or leave."""

from __future__ import annotations

import asyncio
import shutil
import sys
from contextlib import closing
from functools import partial
from pathlib import Path
from random import Random
from subprocess import run

import pytest
import pytest_asyncio

from tests.support.fakes.cluster_views import cluster_view
from tests.support.waiting import equal_to, eventually

pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")

import shoal
from shoal import ANY_VERSION, NewEvent
from shoal.cluster import token_sync
from shoal.jetstream import peers, service
from shoal.server import shoald
from shoal.storage.transfer.backup_file import BackupFile
from shoal_host.admin.cluster_client import NodeResponse
from shoal_host.admin.diagnosis import diagnose
from tests.support.fakes.device_sender import Sender
from tests.support.fakes.output_target import set_output
from tests.support.fixtures import tokens
from tests.support.fixtures.alarms import HOT, hurry, measure, set_alarm, shown, webhook
from tests.support.fixtures.backups import restored
from tests.support.fixtures.http_node import configured, running_node
from tests.support.servers.jetstream_cluster import jetstream_cluster
from tests.support.servers.mosquitto import Mosquitto
from tests.support.servers.nats import nats_servers
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest.fixture(scope="module", autouse=True)
def _quick_polls():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(token_sync, "POLL_S", 0.02)
        hurry(patch)
        yield


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def three(tmp_path_factory):
    async with jetstream_cluster(tmp_path_factory.mktemp("three")) as made:
        await made.grow(3)
        yield made


@pytest.fixture
def follower(three):
    return next(each.http for each in three.up.values() if not each.node.node.leads)


@pytest_asyncio.fixture(loop_scope="module")
async def cluster(tmp_path):
    async with jetstream_cluster(tmp_path) as made:
        yield made


def has_events(reply):
    return reply.status == 200 and reply.json["events"]


async def test_an_append_through_any_node_is_read_on_every_node(three):
    for number, each in enumerate(three.up.values()):
        assert (await each.http.append("orders", number)).status == 201
    for each in three.up.values():
        reply = await each.http.call("GET", "/v1/streams/orders?consistency=linearizable")
        assert [event["data"] for event in reply.json["events"]] == [0, 1, 2]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Sending a large body:ResourceWarning")
async def test_appends_and_pulls_larger_than_a_nats_message_are_forwarded(follower):
    node, texts = await follower.fresh(), [Random(n).randbytes(200_000).hex() for n in range(6)]
    assert (await node.call("PUT", "/v1/subscriptions/s", {"type": "all"})).status == 201
    assert (await node.append("large", *texts)).status == 201
    received = []
    while len(received) < len(texts):
        events = (await node.call("POST", "/v1/subscriptions/s/pull", {"count": 6})).json["events"]
        received += [event["data"] for event in events]
        acked = await node.call("POST", "/v1/subscriptions/s/ack", {"leases": [e["lease"] for e in events]})
        assert acked.status in {200, 204}
    assert received == texts


async def test_a_pushed_subscription_is_forwarded_and_ends_at_the_leader_with_its_client(three, follower):
    node = await follower.fresh()
    leader = next(each.node for each in three.up.values() if each.node.node.leads)
    await node.call("PUT", "/v1/subscriptions/s", {"type": "all"})
    url = f"{node.url}/v1/stores/{node._store}/subscriptions/s/events"
    async with node.session.get(url, headers={"Accept": "text/event-stream"}) as response:
        await node.append("live", "hello")
        await response.content.readuntil(b"hello")
        response.close()
    await eventually(lambda: leader.peer_http._in_flight, equal_to(0))


async def test_alarms_see_events_and_every_node(follower):
    async with webhook() as hook:
        await set_alarm(follower, "full", {"kind": "disk", "above": 0})
        assert [each["subject"] for each in await shown(follower, "full", "firing")] == ["n1", "n2", "n3"]
        await set_alarm(follower, "hot", HOT, hook.url)
        await measure(follower, "oven", 31)
        assert await hook.next() == "[firing] hot: celsius in oven is 31, above 30"
    for name in ("full", "hot"):
        await follower.call("DELETE", f"/v1/alarms/{name}")


async def test_a_microcontroller_stores_each_record_once(follower):
    pump = await Sender(follower, "pump").register()
    assert await pump.send(1, 2) == (200, 2)
    assert await pump.send(1, 2, 3) == (200, 3)
    assert await pump.stored() == [1, 2, 3]


async def test_an_output_sends_events_to_a_board(follower, tmp_path):
    node = await follower.fresh()
    async with running_node(tmp_path) as board:
        await set_output(node, f"shoal+{board.url}")
        await node.append("readings", 7)
        assert (await eventually(partial(board.call, "GET", "/v1/events"), has_events)).json["events"][0][
            "data"
        ] == 7
        await node.call("DELETE", "/v1/outputs/out")


@pytest.mark.slow
async def test_an_input_stores_mqtt_messages(follower):
    from paho.mqtt.publish import single

    node = await follower.fresh()
    with closing(Mosquitto()) as broker:
        broker.start()
        await asyncio.to_thread(single, "a", "7", 1, retain=True, hostname="127.0.0.1", port=broker.port)
        assert (await node.call("PUT", "/v1/inputs/home", {"url": broker.url, "topics": ["a"]})).status == 200
        await eventually(partial(node.call, "GET", "/v1/events"), has_events)
        await node.call("DELETE", "/v1/inputs/home")


@pytest.mark.slow
async def test_a_backup_restores_to_a_board(follower, tmp_path):
    await follower.append("kept", 1)
    await asyncio.to_thread(
        (tmp_path / "backup").write_bytes, (await follower.call("GET", "/v1/backup")).body
    )
    await restored([await asyncio.to_thread(BackupFile, tmp_path / "backup")], tmp_path / "board")
    async with running_node(tmp_path / "board") as board:
        assert has_events(await board.call("GET", "/v1/streams/kept"))


async def test_the_status_shows_the_running_nodes_their_time_and_the_level(three, follower):
    view = (await follower.call("GET", "/v1/cluster/progress")).json
    assert {each["id"]: each["url"] for each in view["members"] if each["alive"]} == {
        name: each.http.url for name, each in three.up.items()
    }
    assert (view["role"], view["status"], view["quorum"]["margin"]) == ("leader", "", 2)
    await eventually(
        partial(follower.call, "GET", "/v1/cluster/time"),
        lambda reply: all(b["time"] for b in reply.json["boards"]),
    )
    level = (await follower.call("GET", "/v1/cluster/level")).json
    assert level["confirmed"] == level["latest"]
    for path in ("/", "/readyz", "/metrics", "/v1/info", "/v1/health"):
        assert (await follower.call("GET", path)).status == 200, path


@pytest.mark.parametrize("what", ["join", "leave", "promote", "accept", "recover"])
async def test_a_change_of_members_is_refused_with_advice(follower, what):
    body = {"node_id": "n1"} | ({"cluster_id": "c"} if what == "recover" else {})
    reply = await follower.call("POST", f"/v1/cluster/{what}", body)
    assert reply.code == "invalid-request"
    assert "runs on JetStream" in reply.json["detail"]


@pytest.mark.slow_sampled
@pytest.mark.parametrize("command", ["recover", "add n9 --adopt ."])
async def test_a_destructive_command_is_refused_before_it_asks_or_copies(follower, tmp_path, command):
    async with running_node(tmp_path) as board:
        await board.append("adopted", 1)
    arguments = [Path(sys.executable).with_name("shoal"), "cluster", *command.split(), "--url", follower.url]
    done = await asyncio.to_thread(run, arguments, cwd=tmp_path, input="", capture_output=True, text=True)
    assert (done.returncode, "runs on JetStream" in done.stderr) == (2, True), done.stderr
    assert not has_events(await follower.call("GET", "/v1/streams/adopted"))


async def test_foreign_messages_on_the_subjects_of_nodes_are_ignored_with_one_warning(
    three, follower, caplog
):
    connection, random = three.up["n1"].node._connection, Random(3)
    for size in range(100):
        await connection.client.publish(f"{connection.names.forward}.all", random.randbytes(size))
    await eventually(lambda: caplog.text.count("no node has sent") == len(three.up))
    assert (await follower.call("GET", "/v1/cluster/progress")).status == 200


async def test_a_stop_signal_ends_a_start_that_waits_for_nats(tmp_path):
    stop = asyncio.Event()
    async with await asyncio.start_server(
        lambda _, writer: (stop.set(), writer.close()), "127.0.0.1", 0
    ) as mute:
        url = f"nats://127.0.0.1:{mute.sockets[0].getsockname()[1]}"
        config = configured(tmp_path, {"mode": "jetstream", "nats.servers": [url]})
        with pytest.raises(shoald._Stopped):
            await shoald.Shoald(config, stop=stop).__aenter__()


async def test_leadership_is_transferred_to_the_named_node(three, follower):
    name = (await follower.call("GET", "/v1/cluster")).json["node_id"]
    assert (await follower.call("POST", "/v1/cluster/transfer-leader", {"node_id": "n9"})).status == 400
    assert (await follower.call("POST", "/v1/cluster/transfer-leader", {"node_id": name})).json[
        "leader"
    ] == name
    await eventually(lambda: three.up[name].node.node.leads)
    assert (await follower.append("after", 1)).status == 201


@pytest.mark.slow
async def test_a_node_lets_nobody_in_before_it_has_the_tokens_of_the_log(cluster, monkeypatch):
    first = await cluster.start("n1")
    kept, revoked = [await tokens.add(cluster.directory / "n1", "admin") for _ in range(2)]
    await eventually(lambda: len(first.node.node.shared_tokens.tokens), equal_to(2))
    (cluster.directory / "stale").mkdir()
    shutil.copy(cluster.directory / "n1/tokens.json", cluster.directory / "stale")
    await tokens.revoke(cluster.directory / "n1", revoked)
    await eventually(lambda: first.node.node.shared_tokens.revoked)

    allowed, catch_up = asyncio.Event(), token_sync.TokenSync._catch_up

    async def delayed(sync):
        if sync is not first.node._tokens:
            await allowed.wait()
        await catch_up(sync)

    monkeypatch.setattr(token_sync.TokenSync, "_catch_up", delayed)
    monkeypatch.setattr(service, "START_S", 0)
    nodes = [(await cluster.start(name, ready=False)).http for name in ("empty", "stale")]

    async def statuses(node):
        headers = ({}, tokens.bearer(revoked), tokens.bearer(kept))
        return [(await node.call("GET", "/v1/info", headers=each)).status for each in headers]

    await eventually(lambda: first.node._tokens._record.waits_for, equal_to(("empty", "stale")))
    for node in nodes:
        assert await statuses(node) == [503, 503, 503]
        assert [(await node.call("GET", path)).status for path in ("/livez", "/readyz")] == [200, 503]
    allowed.set()
    for node in nodes:
        await eventually(partial(node.call, "GET", "/readyz"), lambda reply: reply.status == 200)
        assert await statuses(node) == [401, 401, 200]
    await eventually(lambda: not first.node._tokens._record.waits_for)


@pytest.mark.slow
async def test_a_node_that_stays_cut_off_refuses_tokens_until_it_has_read_the_log_again(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(service, "TICK_S", 0.02)
    monkeypatch.setattr("shoal.http.protocol.auth.FRESH_S", 0)
    monkeypatch.setattr("shoal.jetstream.log.CUT_OFF_MS", 400)
    with nats_servers(tmp_path / "nats") as nats:
        async with jetstream_cluster(tmp_path, nats.urls) as cluster:
            only = await cluster.start("n1")
            headers = tokens.bearer(await tokens.add(tmp_path / "n1", "admin"))
            await eventually(lambda: only.node.node.shared_tokens.tokens)
            nats.servers[0].kill()
            path = "/v1/events?consistency=local"
            await eventually(lambda: only.node.node.consensus.leader is None)
            assert (await only.http.call("GET", path, headers=headers)).status == 200
            monkeypatch.setattr(service, "TOKENS_TRUSTED_MS", 200)
            refused = await eventually(
                partial(only.http.call, "GET", path, headers=headers), lambda reply: reply.status == 503
            )
            assert "no connection to NATS" in refused.json["detail"]
            await asyncio.to_thread(nats.servers[0].start)
            await eventually(
                partial(only.http.call, "GET", path, headers=headers), lambda reply: reply.status == 200
            )


@pytest.mark.slow
async def test_every_node_can_be_thrown_away(cluster):
    first, second = await cluster.grow(2)
    await first.http.append("orders", 1)
    await cluster.stop("n1")
    assert (await second.http.append("orders", 2)).status == 201
    assert [each["id"] for each in second.node.view()["members"]] == ["n2"]
    await cluster.stop("n2")
    config = configured(cluster.directory / "n3", cluster.settings)
    async with shoal.open(data_dir=config.data_dir, config=config) as store:
        await store.streams.append("orders", ANY_VERSION, [NewEvent("t", 3)])
    third = await cluster.start("n4")
    assert [each["data"] for each in (await third.http.call("GET", "/v1/events")).json["events"]] == [1, 2, 3]


@pytest.mark.slow
async def test_a_silent_node_leaves_the_list_but_its_alarm_keeps_firing(cluster, monkeypatch):
    first, second = await cluster.grow(2)
    monkeypatch.setattr(second.node.peers, "_send", lambda *_: False)
    monkeypatch.setattr(peers, "LISTED_MS", 1)
    await eventually(lambda: first.node.address_of("n2") is None)
    assert [each["id"] for each in first.node.view()["members"]] == ["n1"]
    await set_alarm(first.http, "down", {"kind": "away"})
    assert [each["subject"] for each in await shown(first.http, "down", "firing")] == ["n2"]


@pytest.mark.slow
async def test_a_second_node_with_the_same_id_is_reported_and_not_ready(cluster, monkeypatch):
    first = await cluster.start("n1")
    monkeypatch.setattr(service, "START_S", 0)
    twin = await cluster.start("twin", ready=False, node_id="n1")
    await eventually(
        partial(first.http.call, "GET", "/v1/health"),
        lambda reply: "two running nodes" in reply.json["conflict"],
    )
    await eventually(
        partial(twin.http.call, "GET", "/readyz"), lambda reply: b"two running nodes" in reply.body
    )
    assert (await first.http.append("orders", 1)).status == 201


@pytest.mark.slow
async def test_forwarding_resumes_after_nats_was_killed(tmp_path):
    with nats_servers(tmp_path / "nats", settings="max_payload: 65536") as nats:
        async with jetstream_cluster(tmp_path, nats.urls) as cluster:
            nodes = [each.http for each in await cluster.grow(2)]
            await nodes[1].call("PUT", "/v1/subscriptions/s", {"type": "stream", "selector": "orders"})
            pull = asyncio.create_task(nodes[1].call("POST", "/v1/subscriptions/s/pull", {"wait_ms": 60_000}))
            await eventually(lambda: cluster.up["n1"].node.peer_http._in_flight)
            nats.servers[0].kill()
            assert (await asyncio.wait_for(pull, TIMEOUT_S)).status >= 500
            for node in nodes:
                assert "NATS" in (await node.call("GET", "/readyz")).json["detail"]
                assert "NATS" in "".join((await node.call("GET", "/v1/health")).json["problems"])
                found = diagnose(
                    [NodeResponse(node.url, cluster_view(**(await node.call("GET", "/v1/cluster")).json))]
                )
                assert found[0].what == "the log in JetStream cannot be written"
            nats.servers[0].start()
            for node in nodes:
                await eventually(partial(node.call, "GET", "/readyz"), lambda reply: reply.status == 200)
                assert (await node.append("orders", "x" * 200_000)).status == 201
                await eventually(
                    partial(node.call, "GET", "/v1/subscriptions/s"), lambda reply: reply.status == 200
                )
