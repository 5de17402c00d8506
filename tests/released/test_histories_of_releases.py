"""Clients, leases and undone deletes keep their meaning between the previous release and today's."""

from __future__ import annotations

import asyncio
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

import shoal
from shoal import ANY_VERSION, NewEvent
from shoal.errors import OtherHistory
from tests.support.fixtures.site import Site
from tests.support.ledger import book, ledger, seen
from tests.support.processes.shoald import Shoald
from tests.support.released.build import environ_of

pytestmark = pytest.mark.slow

ONE = [NewEvent("booked", {"cents": 1}, event_id="first")]
APPENDING = """
import sys, shoal.sync
with shoal.sync.connect(sys.argv[1]) as store:
    for _ in sys.stdin:
        print(int(store.streams.append("s", shoal.ANY_VERSION, [shoal.NewEvent("e", 1)])), flush=True)
"""


@pytest.fixture
async def site(tmp_path: Path):
    async with AsyncExitStack() as running:
        yield Site(tmp_path, running)


@asynccontextmanager
async def released(site: Site, release: Path, data_dir: Path):
    """Run the previous release at the site's address."""
    await site.running.aclose()
    environ = {**environ_of(release), "SHOAL_STORAGE_RESERVE_BYTES": "0"}
    node = Shoald(data_dir, int(site.url.rpartition(":")[2]), environ)
    try:
        await node.start()
        yield
        assert await node.stop() == 0
    finally:
        await node.close()


async def command(release: Path, *arguments: object) -> None:
    program = ("-c", "from shoal_host.group import main; main()", *map(str, arguments))
    process = await asyncio.create_subprocess_exec(sys.executable, *program, env=environ_of(release))
    assert await process.wait() == 0


async def test_a_client_follows_the_restore_of_a_released_node_but_not_an_empty_one(site, release, tmp_path):
    backup = tmp_path / "old.backup"
    async with shoal.connect(site.url) as store:
        async with released(site, release, tmp_path / "first"):
            await book(store)
            await command(release, "backup", backup, "--url", site.url)
        async with released(site, release, tmp_path / "empty"):
            with pytest.raises(OtherHistory):
                await book(store)
        await command(release, "restore", backup, "--data-dir", tmp_path / "restored")
        async with released(site, release, tmp_path / "restored"):
            assert await book(store) == [2]


async def test_a_released_client_still_appends_to_whatever_store_the_address_has(site, release):
    await site.start()
    await site.back_up()
    pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
    program = await asyncio.create_subprocess_exec(
        sys.executable, "-c", APPENDING, site.url, env=environ_of(release), **pipes
    )
    try:
        for change in (site.start, site.restore, site.wipe):
            await change()
            program.stdin.write(b"\n")
            assert await program.stdout.readline() == b"0\n"
    finally:
        program.stdin.close()
        await program.communicate()


async def test_leases_and_an_undone_delete_outlast_an_update_and_its_rollback(site, release, tmp_path):
    data_dir = tmp_path / "0"
    async with shoal.connect(site.url) as store:
        subscriptions = store.subscriptions
        async with released(site, release, data_dir):
            await store.streams.append("account-ada", ANY_VERSION, ONE)
            await store.project(projection := ledger())
            await subscriptions.create("stream", "jobs", "work")
            await book(store, "jobs")
            (old,) = await subscriptions.pull("work")
        await site.start()
        await subscriptions.ack_leases("work", [old.lease])
        await book(store, "jobs")
        (new,) = await subscriptions.pull("work")
        await store.streams.delete("account-ada")
        await store.streams.append("account-ada", ANY_VERSION, ONE, reuse_ids=0)
        async with released(site, release, data_dir):
            await subscriptions.ack_leases("work", [new.lease])
            assert await subscriptions.pull("work") == []
            await command(release, "backup", tmp_path / "old.backup", "--url", site.url)
        await command(release, "verify", "--data-dir", data_dir)
        await command(release, "salvage", "--data-dir", data_dir, "--to", tmp_path / "salvaged")
        await site.start()
        with pytest.raises(OtherHistory, match="was undone"):
            await store.project(projection)
        assert await seen(projection) == [1]
