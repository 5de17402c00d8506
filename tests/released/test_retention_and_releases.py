"""Tests retention policies between today's code and the clients and nodes of earlier releases."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

import shoal
from shoal.errors import InvalidRequest
from shoal.types import ANY_VERSION
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.nodes import events, opened, small
from tests.support.processes.shoald import Shoald
from tests.support.released.build import environ_of


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["b6116b1"], scope="session")
async def test_the_client_finds_the_overruled_policies_of_an_earlier_node(
    release: Path, tmp_path: Path
) -> None:
    old = Shoald(tmp_path, environ=environ_of(release) | {"SHOAL_STORAGE_RESERVE_BYTES": "0"})
    try:
        await old.start()
        async with shoal.connect(old.url) as store:
            await store.retention.set("meter", max_count=1_000)
            assert (await store.retention.set("*", max_count=10)).overrules == ["meter"]
            assert (await store.retention.get("meter")).overruled_by == ["*"]
    finally:
        await old.stop()


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["99698b2"], scope="session")
async def test_roll_ups_are_refused_by_an_earlier_node_and_at_its_level(
    release: Path, tmp_path: Path
) -> None:
    old = Shoald(tmp_path, environ=environ_of(release) | {"SHOAL_STORAGE_RESERVE_BYTES": "0"})
    try:
        await old.start()
        async with shoal.connect(old.url) as store:
            await store.streams.append("s", ANY_VERSION, events(3))
            with pytest.raises(InvalidRequest, match="has no roll-ups"):
                await store.retention.set("s", max_count=1, roll_up_ms=60_000)
            with pytest.raises(InvalidRequest, match="has no roll-ups"):
                await store.streams.scavenge(
                    "s", before="2100-01-01T00:00:00Z", require_snapshot=False, roll_ups=True
                )
            assert (len(await store.streams.read("s")), await store.retention.list()) == (3, [])
    finally:
        await old.stop()
    async with opened(small(old.data_dir)) as node:
        with pytest.raises(InvalidRequest, match=r"level 4.*shoal cluster confirm"):
            await node.store("main").retention.set("s", max_count=9, roll_up_ms=60_000)
        assert (await node.store("main").retention.set("s", max_count=9, roll_up_ms=0)).roll_up_ms is None
        assert not (await node.store("main").streams.list_page()).streams[0].has_roll_ups


EARLIER_CLIENT = """
import asyncio, sys, shoal
async def main():
    async with shoal.connect(sys.argv[1]) as store:
        assert (await store.retention.set("s", max_count=8)).max_count == 8
        assert [(await store.retention.get(each.name)).pattern for each in await store.retention.list()] == ["s"]
        assert (await store.streams.scavenge("s", keep_versions=1, require_snapshot=False)).events == 2
        assert (await store.streams.list_page()).streams[0].version == 2
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("commit", ["b6116b1", "99698b2"], scope="session")
async def test_an_earlier_client_handles_a_policy_with_roll_ups_and_keeps_them(
    release: Path, tmp_path: Path
) -> None:
    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        await store.streams.append("s", ANY_VERSION, events(3))
        await store.retention.set("s", max_count=9, roll_up_ms=60_000)
        command = [sys.executable, "-c", EARLIER_CLIENT, node.url]
        await asyncio.to_thread(subprocess.run, command, env=environ_of(release), check=True)
        assert [(each.max_count, each.roll_up_ms) for each in await store.retention.list()] == [(8, 60_000)]
        assert (await store.streams.list_page()).streams[0].has_roll_ups
