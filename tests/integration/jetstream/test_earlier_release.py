"""A log in JetStream that an earlier release wrote opens, and that release's nodes work beside today's."""

from __future__ import annotations

import os
import signal
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest

import shoal
from shoal.types import ANY_VERSION, NewEvent
from tests.support.processes.shoald import Shoald
from tests.support.released.build import NoHistory, build, environ_of
from tests.support.servers.jetstream_cluster import jetstream_cluster
from tests.support.servers.nats import nats_servers
from tests.support.servers.nats_connection import connected
from tests.support.waiting import containing, eventually


@pytest.fixture
def release() -> Path:
    """The packages of the first release that had JetStream mode."""
    try:
        return build("99698b2")
    except NoHistory as reason:
        pytest.skip(str(reason))


@pytest.mark.slow
async def test_nodes_of_both_releases_use_each_others_entries_caches_and_copies(
    release: Path, tmp_path: Path
) -> None:
    numbers: list[int] = []

    async def start(name: str, code: Path | None, **more: str) -> Shoald:
        settings = {
            "MODE": "jetstream",
            "NODE_ID": name,
            "NATS_SERVERS": nats.urls[0],
            "NATS_SYNC_INTERVAL": "always",
        }
        environ = {f"SHOAL_{key}": value for key, value in (settings | more).items()}
        node = Shoald(tmp_path / name, environ=environ_of(code) | environ)
        stack.push_async_callback(node.close)
        await node.start()
        return node

    async def append_and_read(*nodes: Shoald) -> None:
        for node in nodes:
            async with shoal.connect(node.url, timeout_ms=30_000) as store:
                numbers.append(len(numbers))
                await store.streams.append("s", ANY_VERSION, [NewEvent("e", numbers[-1])])
                assert [event.data for event in await store.streams.read("s")] == numbers

    async with AsyncExitStack() as stack:
        nats = stack.enter_context(nats_servers(tmp_path / "nats"))
        old = await start("a", release, NATS_COPY_AFTER_BYTES="1")
        await append_and_read(old)
        await eventually(lambda: old.log, containing("stored a copy"))
        new = await start("b", None)
        assert "downloading the databases" in new.log
        await append_and_read(new, old)
        await old.stop()
        await append_and_read(new)
        assert "stored a copy" not in new.log  # the old release's copy counts as complete

        async with connected(nats.urls, cluster_id="default") as connection:
            upgraded = await start("a", None)
            await append_and_read(upgraded)
            await upgraded.stop()
            await connection.api("STREAM.PURGE.shoal-default", {"filter": "shoal.default.entry"})
        await eventually(lambda: new.log, containing("stored a copy"))
        await append_and_read(await start("c", release), new)
        async with aiohttp.ClientSession() as session, session.get(f"{new.url}/v1/health") as response:
            assert (await response.json())["problems"] == []


@pytest.mark.slow
async def test_a_new_node_keeps_waiting_after_an_old_one_with_more_entries_has_exited(
    release: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.jetstream.service.ROLL_CALL_MS", 3_000)
    monkeypatch.setattr("shoal.jetstream.service.START_S", 0)
    with nats_servers(tmp_path / "nats") as nats:
        async with jetstream_cluster(tmp_path, nats.urls) as cluster, AsyncExitStack() as stack:
            settings = {"SHOAL_MODE": "jetstream", "SHOAL_NATS_SERVERS": nats.urls[0]}
            old = Shoald(tmp_path / "old", environ=environ_of(release) | settings)
            stack.push_async_callback(old.close)
            await old.start()
            async with connected(nats.urls, cluster_id="default") as connection:
                os.kill(
                    old.pid, signal.SIGSTOP
                )  # so that it is still there when the new node begins to listen
                await connection.api("STREAM.DELETE.shoal-default")
            new = await cluster.start("new", ready=False, cluster_id="default")
            os.kill(old.pid, signal.SIGCONT)
            assert await old.ended() == 1
            await eventually(lambda: new.node._has_called_roll)
            refusal = await new.http.append("s", 0)
            assert (refusal.status, "restart this node" in refusal.json["detail"]) == (503, True)
