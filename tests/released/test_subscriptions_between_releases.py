"""Subscriptions keep working while the previous release's client or node is still in use."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections import defaultdict
from contextlib import asynccontextmanager

import pytest

import shoal
from shoal.base.oldest_release import OLDEST_RUNNING
from shoal.model.delivery import delivery
from tests.support.fixtures.consumers import append, checkpoint, leases, positions, pull
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.levels import held_at
from tests.support.released.build import environ_of
from tests.support.released.nodes import released_node

PROGRAM = """
import sys, shoal.sync
with shoal.sync.connect(sys.argv[1]) as store:
    made = store.subscriptions.create("all", None, "old").options
    with store.subscriptions.subscribe("all", None, "new") as consumer:
        consumer.ack(next(consumer))
    print(made.ordered, made.max_retries, store.subscriptions.get("new").checkpoint)
"""


@pytest.mark.slow
async def test_the_former_client_keeps_its_defaults_and_joins_todays_subscriptions(release, tmp_path):
    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        await append(store, 1)
        await store.subscriptions.create("all", None, "new", stall_after_ms=600_000)
        command = [sys.executable, "-c", PROGRAM, node.url]
        printed = await asyncio.to_thread(subprocess.check_output, command, env=environ_of(release))
        assert printed.split() == [b"False", b"10", b"1"]
        assert not (await store.subscriptions.create("all", None, "old")).options.ordered


@pytest.mark.slow
async def test_a_new_subscription_keeps_its_order_and_its_retries_after_going_back(tmp_path):
    with held_at(OLDEST_RUNNING):
        async with shoal.open(data_dir=tmp_path) as store:
            await append(store, 1, 2)
            made = await store.subscriptions.create("all", None, "sub", backoff_ms=[])
            queue = await store.subscriptions.create("all", None, "queue", ordered=False)
    async with released_node(tmp_path) as node, shoal.connect(node.url) as store:
        assert await store.subscriptions.list() == [queue, made]
        assert await store.subscriptions.create("all", None, "sub") == made
        for _ in range(13):
            failing = await pull(store, 1)
            assert positions(failing) == [1]
            await store.subscriptions.nack("sub", leases(failing))


@asynccontextmanager
async def of_0_11(directory):
    async with released_node(directory, commit="49cfa33") as node, shoal.connect(node.url) as store:
        yield store


@pytest.mark.slow
@pytest.mark.parametrize("holder", ["0.11.0", "today"])
async def test_held_up_streams_drain_in_order_after_an_upgrade_and_after_going_back(
    tmp_path, monkeypatch, holder
):
    monkeypatch.setattr(delivery, "AHEAD_ITEMS", 40)  # so that today's failing events leave the window
    releases = [of_0_11(tmp_path), shoal.open(data_dir=tmp_path)]
    holding, draining = releases if holder == "0.11.0" else reversed(releases)
    lengths = {"long": 11_000} | {f"short-{number}": 3 for number in range(50)}
    with held_at(10):
        async with holding as store:
            subscriptions = store.subscriptions
            await subscriptions.create("all", None, "sub")
            for stream_id, length in reversed(lengths.items()):
                for start in range(0, length, 5_000):
                    await append(store, *range(start, min(length, start + 5_000)), stream_id=stream_id)
            async with asyncio.timeout(60):
                while await checkpoint(store) < 9_000:
                    if heads := [
                        each for each in await subscriptions.pull("sub", 200, 50) if not each.version
                    ]:
                        await subscriptions.nack("sub", leases(heads), reason="refused")
        async with draining as store:
            versions = defaultdict(list)
            while sum(map(len, versions.values())) < sum(lengths.values()):
                batch = await store.subscriptions.pull("sub", 1_000, 40_000)
                for event in batch:
                    versions[event.stream_id].append(event.version)
                await store.subscriptions.ack_leases("sub", leases(batch))
            assert versions == {stream_id: [*range(length)] for stream_id, length in lengths.items()}
            stats = await store.subscriptions.stats("sub")
            assert (stats.lag, stats.parked) == (0, 0)
