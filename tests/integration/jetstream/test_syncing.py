"""A node starts only when it has seen, or was told, that NATS syncs each write. Later it only reports."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from uuid import uuid4

import aiohttp
import pytest
from aiohttp import web

import shoal
from shoal.errors import ConfigError, Unavailable
from shoal.jetstream import durability
from shoal.jetstream.durability import ServerChecks, check_servers
from shoal.jetstream.streams import ensure_streams, stream_state
from shoal.server import shoald
from shoal_host.local.cluster_layout import free_port
from tests.support.fixtures.backups import back_up
from tests.support.fixtures.cli import run
from tests.support.fixtures.http_node import configured
from tests.support.fixtures.nodes import opened, small
from tests.support.servers.jetstream_cluster import jetstream_cluster
from tests.support.servers.nats import nats_servers, shared_nats
from tests.support.servers.nats_connection import connected
from tests.support.waiting import containing, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("hurried")]

UNSEEN = "cannot see whether NATS syncs each message"


class Relay:
    """Passes requests on to a monitoring port while it `works`."""

    def __init__(self, target: str) -> None:
        self.target = target
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.works = True
        self.requests = 0

    async def handle(self, request: web.BaseRequest) -> web.Response:
        self.requests += 1
        if not self.works:
            return web.Response(status=502)
        async with aiohttp.ClientSession() as session, session.get(self.target + request.path) as response:
            return web.Response(body=await response.read())


@asynccontextmanager
async def relayed(target: str):
    relay = Relay(target)
    runner = web.ServerRunner(web.Server(relay.handle))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", relay.port).start()
        yield relay
    finally:
        await runner.cleanup()


def monitored(cluster, *urls: str) -> None:
    del cluster.settings["nats.sync_interval"]
    cluster.settings["nats.monitor_urls"] = list(urls)


async def test_the_start_is_refused_until_syncing_is_seen_or_declared(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(durability, "START_PATIENCE_S", 0)
    shared = shared_nats().servers[0]
    with nats_servers(tmp_path, settings="server_name: other") as unrelated:
        for settings, error in [
            ({}, ConfigError),
            ({"monitor_urls": unrelated.servers[0].monitor_url}, ConfigError),
            ({"monitor_urls": f"http://127.0.0.1:{free_port()}"}, Unavailable),
            ({"monitor_urls": f"http://127.0.0.1:{shared.port}"}, Unavailable),
        ]:
            async with connected([shared.url], **settings) as connection:
                await ensure_streams(connection)
                with pytest.raises(error, match=f"{UNSEEN}.*--nats-monitor.*SHOAL_NATS_SYNC_INTERVAL=always"):
                    await ServerChecks(connection).start()
    for settings in ({"monitor_urls": shared.monitor_url}, {"sync_interval": "always"}):
        async with connected([shared.url], **settings) as connection:
            await ensure_streams(connection)
            checks = ServerChecks(connection)
            await checks.start()
            assert checks.warnings == []


async def test_no_server_program_or_restore_writes_to_a_log_that_may_not_be_synced(tmp_path: Path) -> None:
    async with opened(small(tmp_path / "board")) as board:
        await back_up(board, tmp_path / "backup")
    async with jetstream_cluster(tmp_path) as cluster:
        monitored(cluster)
        urls, cluster_id = cluster.settings["nats.servers"], cluster.settings["cluster_id"]
        with pytest.raises(ConfigError, match=UNSEEN):
            await cluster.start("a")
        with pytest.raises(ConfigError, match=UNSEEN):
            await shoal.open(
                "main", data_dir=tmp_path / "b", config=configured(tmp_path / "b", cluster.settings)
            )
    options = ("--nats", urls[0], "--cluster-id", cluster_id)
    refused = await asyncio.to_thread(run, "restore", str(tmp_path / "backup"), *options)
    assert (refused.exit_code, UNSEEN in refused.stderr) == (2, True)
    async with connected(urls, cluster_id=cluster_id) as connection:
        assert (await stream_state(connection)).last_seq == 0


async def test_a_start_waits_for_its_monitor_and_a_later_failure_is_only_a_warning(tmp_path: Path) -> None:
    async with relayed(shared_nats().servers[0].monitor_url) as relay, jetstream_cluster(tmp_path) as cluster:
        monitored(cluster, relay.url)
        relay.works = False
        starting = asyncio.create_task(cluster.start("a"))
        await eventually(lambda: relay.requests > 1)
        assert not starting.done()
        relay.works = True
        node = await starting
        relay.works = False
        await node.node._connection.client.force_reconnect()
        await node.until_reported(UNSEEN)
        assert {each.level for each in node.node.findings() if UNSEEN in each.what} == {"warning"}
        await eventually(lambda: node.node.why_unavailable() is None)
        await node.append(1)
        relay.works = True
        await eventually(lambda: UNSEEN not in str(node.node.findings()))


async def test_a_server_that_reopens_its_node_outlasts_a_failed_monitor(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(durability, "START_PATIENCE_S", 0)
    servers = []

    async def reopen_once(server: shoald.Shoald, stop: asyncio.Event) -> None:
        servers.append(str(server._cluster.findings()))
        relay.works = False
        (stop if len(servers) > 1 else server.must_reopen).set()

    monkeypatch.setattr(shoald.Shoald, "run", reopen_once)
    async with relayed(shared_nats().servers[0].monitor_url) as relay:
        values = {"mode": "jetstream", "cluster_id": uuid4().hex, "nats.servers": shared_nats().urls}
        config = configured(tmp_path, values | {"nats.monitor_urls": relay.url})
        await shoald.serve(config, lambda _: None)
        assert [UNSEEN in each for each in servers] == [False, True]
        with pytest.raises(Unavailable, match=UNSEEN):
            await shoald.serve(config, lambda _: None)


async def refusal_of_append(node) -> str:
    reply = await node.http.append("s", 2)
    assert reply.status == 503
    return reply.json["detail"]


async def test_a_server_that_comes_back_without_syncing_stops_appends_until_it_is_corrected(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr(ServerChecks.run, "__defaults__", (86_400,))
    with nats_servers(tmp_path / "nats") as nats:
        async with jetstream_cluster(tmp_path, nats.urls) as cluster:
            monitored(cluster, nats.servers[0].monitor_url)
            node = await cluster.start("a")
            await node.append(1)
            syncing = nats.servers[0].settings
            nats.kill()
            nats.servers[0].settings = "jetstream {}"
            nats.start()
            await eventually(lambda: str(node.node.findings()), containing("before they are on disk"))
            await eventually(lambda: str(node.node.why_unavailable()), containing("before they are on disk"))
            await eventually(partial(refusal_of_append, node), containing("Set `sync_interval: always`"))
            assert await node.data("local") == [1]
            assert str(node.node.findings()).count("before they are on disk") == 1

            nats.kill()
            nats.servers[0].settings = syncing
            nats.start()
            await eventually(lambda: node.node.why_unavailable() is None)
            await node.append(3)
            assert await node.data() == [1, 3]


async def test_a_node_starts_while_a_server_is_down_if_that_server_has_a_monitor(tmp_path: Path) -> None:
    with nats_servers(tmp_path / "nats", 3) as nats:
        async with jetstream_cluster(tmp_path, nats.urls) as cluster:
            monitored(cluster, *(each.monitor_url for each in nats.servers))
            await (await cluster.start("a")).append(1)
            await cluster.stop("a")
            cluster_id = cluster.settings["cluster_id"]
            down = await asyncio.to_thread(nats.stream_leader, f"shoal-{cluster_id}")
            down.kill()
            node = await cluster.start("b")
            assert await node.data() == [1]
            assert down.name in await node.until_reported("is down or behind")
            others = [each.monitor_url for each in nats.servers if each is not down]
            async with connected(nats.urls, cluster_id=cluster_id, monitor_urls=others) as connection:
                with pytest.raises(ConfigError, match=f"{UNSEEN} on {down.name},"):
                    await check_servers(connection)
