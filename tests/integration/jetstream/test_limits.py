"""Nodes keep to the limits that NATS has now, and a full log locks nobody out of the events."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from shoal.jetstream.copies import Copies, recorded_copies
from shoal.jetstream.streams import stream_state
from tests.support.fixtures import tokens
from tests.support.fixtures.cli import run
from tests.support.servers.jetstream_cluster import jetstream_cluster
from tests.support.servers.nats import nats_servers, reload
from tests.support.servers.nats_connection import edit_stream
from tests.support.waiting import equal_to, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("hurried")]
ACCOUNT = (
    "accounts { A { jetstream: enabled, limits: {max_payload: 65536}, users: [{user: u, password: p}] } }"
)
LARGE = "x" * 200_000


@pytest.fixture
async def cluster(tmp_path):
    async with jetstream_cluster(tmp_path) as made:
        yield made


@pytest.mark.parametrize("settings", [ACCOUNT, "max_payload: 65536"], ids=["account", "server"])
async def test_large_appends_are_stored_once_while_the_payload_limit_changes(tmp_path, settings):
    with nats_servers(tmp_path / "nats", settings=settings) as nats:
        server = nats.servers[0]
        async with jetstream_cluster(tmp_path, [server.url.replace("//", "//u:p@")]) as cluster:
            leader, follower = await cluster.grow(2)
            await follower.append(LARGE)
            assert "payload" not in server.log.read_text().lower()
            for count, limits in enumerate([("65536", "8192"), ("8192", "32768")], 1):
                reload(server, *limits)
                await eventually(lambda n=count: server.log.read_text().count("Reloaded server") == n)
                await (leader if count == 1 else follower).append(LARGE)
            await leader.node._copies.make()
            assert await (await cluster.start("new")).data() == [LARGE] * 3


async def test_a_limit_on_the_size_of_messages_that_is_set_later_is_kept_and_reported(cluster):
    only = await cluster.start("n1")
    connection = only.node._connection
    await edit_stream(connection, connection.names.stream, max_msg_size=600)
    await only.append("x" * 5_000)
    await only.until_reported("max_msg_size is 600")
    copy = await only.node._copies.make()  # its record needs several messages too
    assert await recorded_copies(connection) == [copy]


@pytest.mark.parametrize("poll_s", [0.05, 600])
async def test_a_log_with_a_size_limit_takes_many_times_that_size(cluster, monkeypatch, poll_s):
    monkeypatch.setattr("shoal.jetstream.copies.POLL_S", poll_s)
    monkeypatch.setattr("shoal.jetstream.driver.ROOM_WAIT_S", 20)
    only = await cluster.start("n1", timeout_ms=20_000)
    connection = only.node._connection
    await edit_stream(connection, connection.names.stream, max_bytes=2**20)
    await eventually(lambda: not only.node._driver._room.could_fit(2**20))
    await only.append(*[LARGE] * 2)
    if poll_s < 1:
        await eventually(lambda: recorded_copies(connection))
    await only.append(*[LARGE] * 13)
    await cluster.stop("n1")
    assert await (await cluster.start("new")).data() == [LARGE] * 15


async def test_a_bucket_with_space_for_only_two_copies_gives_up_the_oldest(cluster):
    only = await cluster.start("n1")
    await only.append(LARGE)
    connection, size = only.node._connection, (await only.node._copies.make()).size
    await edit_stream(connection, connection.names.bucket_stream, max_bytes=size * 5 // 2)
    for _ in range(3):
        await only.node._copies.make()
    assert await (await cluster.start("new")).data() == [LARGE]


async def test_a_setting_that_the_stream_lacks_is_reported_with_a_command_that_applies_it(cluster):
    await cluster.start("n1", **{"nats.stream_bytes": 2**21})
    await cluster.stop("n1")
    only = await cluster.start("n1", **{"nats.stream_bytes": 2**22})
    assert len(only.node.findings()) == 2
    for problem in map(str, only.node.findings()):
        *_, name, option, value = problem.split("`")[1].split()
        assert option == "--max-bytes"
        await edit_stream(only.node._connection, name, max_bytes=int(value))
    await eventually(lambda: not only.node.findings())


@pytest.mark.parametrize("with_leader", [False, True])
async def test_a_full_log_serves_local_reads_and_backups_and_no_revoked_token(
    cluster, monkeypatch, with_leader
):
    monkeypatch.setattr(Copies, "run", lambda _: asyncio.Event().wait())
    monkeypatch.setattr("shoal.jetstream.log.READ_MS", 200)
    monkeypatch.setattr("shoal.node.leadership.PATIENCE_MS", 0)
    monkeypatch.setattr("shoal.jetstream.driver.ROOM_WAIT_S", 0.1)
    leader, stale = await cluster.grow(2)
    await leader.append(0)
    kept, revoked = [await tokens.add(cluster.directory / "n1", "admin") for _ in range(2)]
    await eventually(lambda: len(stale.node._tokens._record.seen), equal_to(2))
    await cluster.stop("n2")
    await tokens.revoke(cluster.directory / "n1", revoked)
    await eventually(lambda: leader.node.node.shared_tokens.revoked)
    await leader.node._tokens._catch_up()
    connection, admin = leader.node._connection, {"headers": tokens.bearer(kept)}
    limit = (await stream_state(connection)).size_bytes + 100
    await edit_stream(connection, connection.names.stream, max_bytes=limit)
    await leader.until_reported("the log in NATS is full")
    if not with_leader:
        await cluster.stop("n1")

    with monkeypatch.context() as patch:
        patch.setattr("shoal.jetstream.log.JetStreamLog.received", lambda *_: None)  # the log is read slowly
        patch.setattr("shoal.cluster.token_sync.RESPONSE_TIMEOUT_S", 0.3)
        stale = await cluster.start("n2", ready=False)
        await eventually(lambda: stale.node._tokens._last_error or stale.node._tokens.is_current)
        assert (await stale.http.call("GET", "/v1/backup", headers=tokens.bearer(revoked))).status == 503
    await eventually(lambda: stale.node._tokens.is_current)
    assert (await stale.http.call("GET", "/v1/backup", headers=tokens.bearer(revoked))).status == 401
    assert await stale.data("local", **admin) == [0]
    assert (await stale.http.call("GET", "/v1/backup", **admin)).status == 200
    for path in ("/v1/streams/s", "/v1/backup?consistency=linearizable"):
        assert (await stale.http.call("GET", path, **admin)).code == "disk-full"
    assert (await stale.http.append("s", 1, **admin)).code == "disk-full"

    connection = stale.node._connection
    await edit_stream(connection, connection.names.stream, max_bytes=-1)
    await eventually(lambda: not stale.node.why_unavailable() and not stale.node.findings())
    await stale.append(1, **admin)


async def test_health_and_status_show_how_many_nats_servers_may_fail(tmp_path):
    async def status() -> str:
        return (await asyncio.to_thread(run, "cluster", "status", "--url", only.http.url)).output

    with nats_servers(tmp_path / "nats", 3) as nats:
        async with jetstream_cluster(tmp_path, nats.urls) as cluster:
            only = await cluster.start("n1")
            await eventually(lambda: not only.node.findings())
            assert "NATS servers: 3, 1 may fail" in await status()
            names = only.node._connection.names
            leaders = [
                await asyncio.to_thread(nats.stream_leader, n) for n in (names.stream, names.bucket_stream)
            ]
            lost = next(server for server in nats.servers if server not in leaders)
            lost.kill()
            await only.until_reported(f"NATS server {lost.name} is down")
            health = (await only.http.call("GET", "/v1/health")).json
            assert health["nats"] == {"servers": 3, "margin": 0, "missing": [lost.name]}
            shown = await status()
            assert "NATS servers: 3, none may fail" in shown
            assert f"warning: the NATS server {lost.name} is down" in shown
            await asyncio.to_thread(shutil.rmtree, lost.directory / "store")
            lost.start()
            await eventually(lambda: not only.node.findings())
