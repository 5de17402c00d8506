"""`shoal subscribe` acknowledges only the events that the next program has read."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from contextlib import closing

import pytest

import shoal
from tests.support.fixtures.consumers import append
from tests.support.fixtures.http_node import running_node
from tests.support.processes.shoald import clean_environ
from tests.support.waiting import eventually


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pipe", "socket"])
async def test_a_reader_that_pauses_and_dies_leaves_the_events_that_it_has_not_read(tmp_path, kind):
    reading, writing = os.pipe() if kind == "pipe" else (each.detach() for each in socket.socketpair())
    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        await append(store, *range(20))
        await store.subscriptions.create("all", None, "jobs", ack_timeout_ms=1_000, max_retries=0)
        command = (sys.executable, "-m", "shoal_host.cli", "subscribe", "jobs", "--json", "--url", node.url)
        process = await asyncio.create_subprocess_exec(*command, stdout=writing, env=clean_environ())
        os.close(writing)
        with closing(os.fdopen(reading, "rb", buffering=0)) as reader:
            for _ in range(3):
                await asyncio.to_thread(reader.readline)
            await eventually(lambda: store.subscriptions.stats("jobs"), lambda stats: stats.checkpoint >= 3)
            with pytest.raises(TimeoutError):  # The pause outlasts the lease of the fourth event.
                await asyncio.wait_for(process.wait(), 1.5)
            assert (await store.subscriptions.stats("jobs")).in_flight == 17
        await process.wait()
        stats = await store.subscriptions.stats("jobs")
        assert (stats.checkpoint, stats.lag, stats.parked) == (3, 17, 0)
