"""The `set` commands work with the previous release's node, and store nothing that it cannot read."""

from __future__ import annotations

import json

import pytest

import shoal
from shoal.base.oldest_release import OLDEST_RUNNING
from tests.integration.cli.test_set_commands import shoal as run
from tests.integration.cli.test_set_commands import shoal_json
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.levels import held_at
from tests.support.processes.shoald import free_port
from tests.support.released.nodes import released_node

pytestmark = pytest.mark.slow


async def test_the_commands_keep_the_options_on_the_previous_release(tmp_path):
    address = f"127.0.0.1:{free_port()}"
    async with released_node(tmp_path) as node, shoal.connect(node.url) as store:
        await run(node, f"input set home mqtt://ada:s3cret@{address} --discover --exclude a")
        assert "Its options: --discover --exclude a --gather '1 second'\n" in await run(
            node, "input set home --gather 1s"
        )
        assert "Its options: --topic b --exclude" in await run(
            node, "input set home --unset discover --topic b"
        )
        await run(node, f"output set out mqtt://ada:s3cret@{address} --stream a")
        assert "Its options: --stream a --prefix b\n" in await run(node, "output set out --prefix b")
        assert "retention_hold_max_ms" in await run(node, "output set out --retention-hold-max 1d", 2)
        for name, condition in {
            "trouble": f"problem --warnings --heartbeat http://{address}/beat",
            "frozen": "unchanged --field n",
            "quiet": "silent --stream a --type b",
        }.items():
            line = f"alarm set {name} {condition} --for 1h --notify http://{address}/phone"
            before = json.loads(await shoal_json(node, line))
            after = json.loads(await shoal_json(node, f"alarm set {name} --remind 1d"))
            for field in ("condition", "for_ms", "notify", "heartbeat"):
                assert after.get(field) == before.get(field)
        await store.subscriptions.create("all", None, "sub", pool_size=2)
        await run(node, "subscription set sub --unset pool_size")
        assert (await store.subscriptions.get("sub")).options.pool_size == 1
        # That release cannot retry without end, which is today's default.
        assert "max_retries must be" in await run(node, "subscription set sub --replace", 2)
        await run(node, "subscription set sub max_retries=5 --replace")


async def test_an_output_gets_no_time_limit_while_the_previous_release_may_return(tmp_path):
    url = f"mqtt://127.0.0.1:{free_port()}"
    with held_at(OLDEST_RUNNING):
        async with running_node(tmp_path) as node:
            assert "shoal cluster confirm" in await run(
                node, f"output set out {url} --retention-hold-max 1d", 2
            )
            without = {"url": url, "retention_hold_max_ms": None}
            assert (await node.call("PUT", "/v1/outputs/out", without)).status == 200
    async with released_node(tmp_path) as node:
        assert f"all streams to {url}" in await run(node, "output list")
