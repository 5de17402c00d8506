"""Reads of shortened streams while the previous release's client or node is still in use."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

import shoal
from shoal.errors import BeginningRemoved
from shoal.types import EventFilter, NewEvent, Query, QueryItem
from tests.support.fixtures.http_node import running_node
from tests.support.released.build import environ_of
from tests.support.released.nodes import released_node

pytestmark = pytest.mark.slow

PROGRAM = """
import sys, shoal.sync
from shoal.types import EventFilter, Query, QueryItem
with shoal.sync.connect(sys.argv[1]) as store:
    streams = store.streams
    for stream_id in (None, "till"):
        with streams.tail(EventFilter(), 1, stream_id) as tail:
            print(next(tail).position)
    print(streams.read("till")[0].position, streams.read_all(1)[0].position)
    print(streams.query(Query((QueryItem(("paid",)),)), 1).removed_through)
    print(streams.version_at("till", "2000-01-01T00:00:00Z"))
"""


async def shorten(store):
    await store.streams.append("till", shoal.NO_STREAM, [NewEvent("paid", {})] * 5)
    await store.streams.scavenge("till", keep_versions=2, require_snapshot=False)


async def test_the_former_client_still_passes_gaps(release, tmp_path):
    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        await shorten(store)
        command = [sys.executable, "-c", PROGRAM, node.url]
        printed = await asyncio.to_thread(subprocess.check_output, command, env=environ_of(release))
    assert printed.split() == [b"4", b"4", b"4", b"4", b"3", b"-1"]


async def test_the_gaps_that_the_former_node_reports_raise(tmp_path):
    paid = Query((QueryItem(("paid",)),))
    async with released_node(tmp_path) as node, shoal.connect(node.url) as store:
        await shorten(store)
        for read in (
            lambda **how: store.streams.read("till", **how),
            lambda **how: store.streams.query(paid, **how),
        ):
            with pytest.raises(BeginningRemoved):
                await read()
            assert await read(allow_removed=True)
        assert len((await store.streams.query(paid, count=10)).events) == 2
        async with store.streams.tail(EventFilter(), 0) as tail:
            assert (await anext(tail)).position == 4
