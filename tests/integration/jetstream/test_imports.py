"""Imports into nodes whose log is in JetStream."""

from __future__ import annotations

import asyncio
import shutil

import pytest

from tests.support.imported_shop import answers_at, command, exported_shop
from tests.support.servers.jetstream_cluster import jetstream_cluster
from tests.support.waiting import equal_to, eventually

pytestmark = pytest.mark.slow


async def local_events(replica):
    return (await replica.http.call("GET", "/v1/events?limit=1000&consistency=local")).json.get("events")


async def test_an_import_through_a_follower_reaches_a_node_that_rebuilds_its_cache(tmp_path):
    shop = await asyncio.to_thread(exported_shop, tmp_path)
    async with jetstream_cluster(tmp_path) as cluster:
        leader, follower = await cluster.grow(2)
        for file in (shop.half, shop.file):
            await command("import", file, "--url", follower.http.url)
        assert await answers_at(follower.http.url) == shop.answers
        events = await local_events(leader)
        await eventually(lambda: local_events(follower), equal_to(events))
        for name in ("n2", "n1"):
            await cluster.stop(name)
            assert (await command("verify", "--data-dir", tmp_path / name))["ok"]
            await asyncio.to_thread(shutil.rmtree, tmp_path / name)
        rebuilt = await cluster.start("n2")
        await eventually(lambda: local_events(rebuilt), equal_to(events))
        assert await answers_at(rebuilt.http.url) == shop.answers
        assert (await command("import", shop.file, "--url", rebuilt.http.url))["stored"] == 0
