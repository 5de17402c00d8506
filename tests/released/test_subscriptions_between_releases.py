"""Subscriptions keep working while the previous release's client or node is still in use."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

import shoal
from shoal.base.oldest_release import OLDEST_RUNNING
from tests.support.fixtures.consumers import append, leases, positions, pull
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
