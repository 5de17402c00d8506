"""Tests for `GET /v1/backup`: its access control, its content, and its effect on the running node."""

from __future__ import annotations

import asyncio
import shutil
from contextlib import aclosing
from functools import partial
from pathlib import Path

import aiohttp
import pytest

from shoal.errors import InvalidRequest, Unavailable
from shoal.node.backups.files import Backups
from shoal.node.node import Dependencies, Node
from shoal.security.tokens import TokenFile
from shoal.storage.disk.workers import run_job
from shoal.storage.transfer.backup_file import BackupFile, encode_since
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION
from tests.support.fixtures.backups import back_up, fill, restored
from tests.support.fixtures.http_node import HttpNode, running_node
from tests.support.fixtures.nodes import FailingFiles, events, everything, opened, small
from tests.support.fixtures.tokens import add, bearer
from tests.support.waiting import eventually


async def saved(node: HttpNode, path: Path, query: str = "") -> BackupFile:
    """Downloads a backup into a file."""
    reply = await node.call("GET", f"/v1/backup{query}")
    assert reply.status == 200, reply.body
    assert reply.headers["Content-Type"] == "application/octet-stream"
    path.write_bytes(reply.body)
    return await asyncio.to_thread(BackupFile, path)


async def test_the_response_is_a_backup_file_and_needs_an_admin_for_all_streams(tmp_path: Path) -> None:
    data_dir = tmp_path / "data"
    admin, confined = await add(data_dir, "admin"), await add(data_dir, "admin", streams=["a"])
    append = await add(data_dir, "append")
    async with running_node(data_dir) as server:
        assert (await server.append("a", 1, headers=bearer(admin))).status == 201
        for text, status in ((append, 403), (confined, 403), ("nobody", 401)):
            assert (await server.call("GET", "/v1/backup", headers=bearer(text))).status == status
        reply = await server.call("GET", "/v1/backup", headers=bearer(admin))
        info = (await server.call("GET", "/v1/info", headers=bearer(admin))).json["node"]
    (tmp_path / "saved").write_bytes(reply.body)
    config = await restored([await asyncio.to_thread(BackupFile, tmp_path / "saved")], tmp_path / "new")
    async with opened(config) as node:
        (event,) = await node.store("main").streams.read("a")
        assert event.data == 1
    secrets = [admin, info["node_id"], info["cluster_id"], info["incarnation"], str(data_dir)]
    secrets += [token.sha256 for token in await asyncio.to_thread(TokenFile(data_dir).tokens)]
    for secret in secrets:
        assert secret.encode() not in reply.body
    assert bytes.fromhex(info["incarnation"]) not in reply.body
    assert not (tmp_path / "new" / "tokens.json").exists()


@pytest.mark.slow
async def test_a_client_that_disconnects_lets_the_next_backup_start(tmp_path: Path) -> None:
    async with running_node(tmp_path / "data") as node:
        for number in range(8):
            assert (await node.append("s", "x" * 1_000_000 + str(number))).status == 201
        for _ in range(3):
            async with node.session.get(f"{node.url}/v1/backup") as response:
                assert response.status == 200
                await response.content.readexactly(300_000)
                second = await node.call("GET", "/v1/backup")
                assert (second.status, second.code) == (429, "too-busy")
                assert "another backup of this node is being made" in second.json["detail"]
                response.close()
            await eventually(lambda: node.call("GET", "/v1/backup"), lambda reply: reply.status != 429)


@pytest.mark.slow
async def test_a_node_that_closes_ends_the_backup_at_once(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("shoal.server.shoald.DRAIN_S", 3_600)  # A node that waited for the backup would hang.
    async with aiohttp.ClientSession() as session:
        async with running_node(tmp_path / "data") as node:
            for number in range(8):
                assert (await node.append("s", "x" * 1_000_000 + str(number))).status == 201
            response = await session.get(f"{node.url}/v1/backup")
            await response.content.readexactly(100)
        with pytest.raises(aiohttp.ClientError):
            await response.read()


def wal_bytes(node: Node) -> int:
    """The size of SQLite's write-ahead logs after a commit and a checkpoint."""
    node._engine.commit()
    databases = [node._engine.catalog, *(store.db for store in node._engine.stores.values())]
    for database in databases:
        database.connection.set_busy_timeout(0)
        database.shrink_wal()
    return sum(database.wal_bytes() for database in databases)


@pytest.mark.slow
@pytest.mark.parametrize("free", [None, 0])
async def test_a_slow_reader_does_not_block_sqlite_checkpoints_unless_the_disk_is_full(
    tmp_path: Path, free: int | None
) -> None:
    """A backup buffers data in a temporary file, so a slow reader holds no SQLite transaction open.

    If the disk is full, the transaction stays open instead, and the backup is still correct.
    """
    files = FailingFiles()
    async with opened(small(tmp_path / "data"), Dependencies(clock=FakeClock(), files=files)) as node:  # type: ignore[arg-type] # it has the same methods
        await fill(node)
        store = node.store("main")
        for number in range(4):
            await store.snapshots.save("a", number, "x" * 400_000)
        files.free = free
        shown, held, parts = await everything(node), [], []
        async with aclosing(Backups(node).parts(None)) as made:
            async for part in made:
                parts.append(part)
                held.append(await run_job(node._threads.writer, partial(wal_bytes, node)))
                if free is None:
                    await store.streams.append("later", ANY_VERSION, events(1))
    assert any(held) is (free == 0)
    (tmp_path / "saved").write_bytes(b"".join(parts))
    async with opened(
        await restored([await asyncio.to_thread(BackupFile, tmp_path / "saved")], tmp_path / "new")
    ) as new:
        again = await everything(new)
    if free is None:
        assert 20 < again["main"]["head"] <= 24
        again["main"] = shown["main"] = None
    assert again == shown


class TestSince:
    async def test_since_requests_an_incremental_backup_over_http(self, tmp_path: Path) -> None:
        async with running_node(tmp_path / "data") as server:
            await server.append("s", 1)
            whole = await saved(server, tmp_path / "whole")
            await server.append("s", 2)
            increment = await saved(server, tmp_path / "increment", f"?since={encode_since(whole.since)}")
            assert increment.head.base == whole.digest
            assert (await server.call("GET", "/v1/backup?since=monday.shoal")).code == "invalid-request"
        async with opened(await restored([whole, increment], tmp_path / "new")) as node:
            assert [event.data for event in await node.store("main").streams.read("s")] == [1, 2]

    async def test_a_backup_of_another_node_is_refused(self, tmp_path: Path) -> None:
        async with opened(small(tmp_path / "a")) as node:
            await fill(node)
            whole = await back_up(node, tmp_path / "whole")
        for config in (small(tmp_path / "b"), await restored([whole], tmp_path / "new")):
            async with opened(config) as node:
                with pytest.raises(
                    InvalidRequest, match=r"whole is a backup of another node .* without --after"
                ):
                    await back_up(node, tmp_path / "increment", whole)

    async def test_a_manually_restored_data_directory_is_detected(self, tmp_path: Path) -> None:
        """A copied data directory has the original's identity, so only the events reveal that the two have diverged."""
        async with opened(small(tmp_path / "data")) as node:
            await node.store("main").streams.append("s", ANY_VERSION, events(3))
        copy = tmp_path / "copy"
        await asyncio.to_thread(shutil.copytree, tmp_path / "data", copy)
        async with opened(small(tmp_path / "data")) as node:
            await node.store("main").streams.append("s", ANY_VERSION, events(2))
            whole = await back_up(node, tmp_path / "whole")
        async with opened(small(copy)) as node:
            with pytest.raises(Unavailable, match="does not yet have everything that is in whole"):
                await back_up(node, tmp_path / "increment", whole)
            await node.store("main").streams.append("t", ANY_VERSION, events(4))
            await node.store("main").streams.append("t", ANY_VERSION, events(4))
            with pytest.raises(InvalidRequest, match="the events of store main do not match those in whole"):
                await back_up(node, tmp_path / "increment", whole)
