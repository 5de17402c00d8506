"""A node reports removed events to pages and tails, across reconnects, and within the streams of a token."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack

import pytest
from msgspec import structs

import shoal
from shoal.client import RetryPolicy
from shoal.config import Config, StorageConfig
from shoal.errors import BeginningRemoved
from shoal.security.tokens import TokenFile
from shoal.server.shoald import Shoald
from shoal.types import ANY_VERSION, CaughtUp, EventFilter, NewEvent
from tests.integration.http.test_sse import SSE, tail
from tests.support.fixtures.http_node import running_node


async def append(store, stream_id, count, event_type="paid", data=None):
    await store.streams.append(stream_id, ANY_VERSION, [NewEvent(event_type, data)] * count)


async def keep(store, stream_id, count):
    await store.streams.scavenge(stream_id, keep_versions=count, require_snapshot=False)


async def positions(events, last):
    """Return the positions that a tail yields, up to `last`."""
    found = []
    async with asyncio.timeout(30):
        while not found or found[-1] < last:
            if not isinstance(item := await anext(events), CaughtUp):
                found.append(item.position)
    return found


async def test_plain_http_gets_the_gap_as_a_field_and_a_tail_ends_there_only_on_request(tmp_path):
    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        await node.append("a", *range(1, 6))
        await keep(store, "a", 2)
        page = (await node.call("GET", "/v1/events?after=1")).json
        assert (len(page["events"]), page["removed_through"]) == (2, 3)
        for query in ("after=3", f"after=1&accept_removals={page['removals']}"):
            assert "removed_through" not in (await node.call("GET", f"/v1/events?{query}")).json
        for wrong in ("existing", "-1", "x"):
            assert (await node.call("GET", f"/v1/events?accept_removals={wrong}")).status == 400
        for path in ("/v1/events?after=1", "/v1/streams/a?from=1"):
            async with tail(node, path) as events:
                assert await events.data() == 4
            async with tail(node, f"{path}&accept_removals=existing") as events:
                assert json.loads((await events.block())["data"])["removals"] == page["removals"]
                assert await events.data() == 4
            refused = await node.call("GET", f"{path}&accept_removals=0", headers=SSE)
            assert (refused.status, refused.json["code"]) == (409, "beginning-removed")


async def test_a_token_is_judged_by_its_own_streams(tmp_path):
    admin = await asyncio.to_thread(TokenFile(tmp_path).add, "admin")
    limited = await asyncio.to_thread(TokenFile(tmp_path).add, "read", streams=["pub-*"])
    async with (
        running_node(tmp_path) as node,
        shoal.connect(node.url, token=admin) as owner,
        shoal.connect(node.url, token=limited) as store,
    ):
        await append(owner, "pub-1", 3)
        await append(owner, "secret", 3)
        await keep(owner, "secret", 1)
        assert len(await store.streams.read_by_event_types(["paid"])) == 3
        assert (await store.streams.read_events(EventFilter())).removed_through == 0
        async with store.streams.tail(EventFilter(), 1) as events:
            assert await positions(events, 3) == [2, 3]
        await keep(owner, "pub-1", 1)
        with pytest.raises(BeginningRemoved) as raised:
            await store.streams.read_all()
        assert raised.value.facts["position"] == 2
        # The response must not reveal which types the other streams have lost.
        await append(owner, "secret", 3, "fired")
        await keep(owner, "secret", 1)
        lost, unknown = [
            await store.streams.read_events(EventFilter(types=(name,))) for name in ("fired", "hired")
        ]
        assert lost == unknown


async def test_a_slow_tail_that_retention_overtakes_raises_after_the_events_before_the_gap(tmp_path):
    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        for _ in range(20):
            await append(store, "till", 20, data="x" * 100_000)
        async with store.streams.tail(EventFilter(), 0) as events:
            seen = await positions(events, 1)
            await keep(store, "till", 1)

            async def follow():
                while seen[-1] < 400:
                    seen.extend(await positions(events, 0))

            with pytest.raises(BeginningRemoved):
                await follow()
        assert seen == [*range(1, len(seen) + 1)]


@pytest.mark.parametrize("stream_id", [None, "till"])
async def test_a_tail_that_reconnects_raises_only_for_events_that_it_has_missed(tmp_path, stream_id):
    storage = StorageConfig(segment_bytes=2**20, reserve_bytes=2**20)
    config = Config(data_dir=tmp_path, telemetry_handlers=(), storage=storage, listen="127.0.0.1:0")
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(Shoald(config))
        (url,) = node.urls
        store = await stack.enter_async_context(shoal.connect(url, retry=RetryPolicy(50, base_ms=10)))

        async def restart(unseen):
            """Append two events to a stream and remove all but the last, while the node is at another address."""
            nonlocal node
            await node.__aexit__(None, None, None)
            async with Shoald(config) as elsewhere, shoal.connect(*elsewhere.urls) as other:
                await append(other, unseen, 2, "paid" if unseen == "till" else "opened")
                await keep(other, unseen, 1)
            node = await stack.enter_async_context(
                Shoald(structs.replace(config, listen=url.removeprefix("http://")))
            )

        await append(store, "till", 5)
        await keep(store, "till", 2)
        events = await stack.enter_async_context(store.streams.tail(EventFilter(("paid",)), 0, stream_id))
        assert await positions(events, 5) == [4, 5]
        await keep(store, "till", 1)
        await restart("door")
        await append(store, "till", 1)
        assert await positions(events, 8) == [8]
        await restart("till")
        with pytest.raises(BeginningRemoved):
            await positions(events, 10)
