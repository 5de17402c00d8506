"""Complete nodes in the mode `jetstream`, in the test's own process and event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

import aiohttp

from shoal.server.shoald import Shoald
from tests.support.fixtures.http_node import HttpNode, configured
from tests.support.servers.nats import shared_nats
from tests.support.waiting import containing, eventually


class Replica(NamedTuple):
    """A running `shoald` server, with its `JetStreamNode` and an HTTP client."""

    shoald: Shoald
    node: Any
    http: HttpNode
    stack: AsyncExitStack

    async def data(self, consistency: str = "linearizable", **settings: Any) -> list[Any]:
        """Return the data of all events in the stream `s`."""
        reply = await self.http.call("GET", f"/v1/streams/s?limit=1000&consistency={consistency}", **settings)
        assert reply.status == 200, reply.body
        return [event["data"] for event in reply.json["events"]]

    async def append(self, *values: Any, **settings: Any) -> None:
        """Append each value to the stream `s`, in a log entry of its own."""
        for value in values:
            reply = await self.http.append("s", value, **settings)
            assert reply.status == 201, reply.body

    async def until_reported(self, text: str) -> str:
        """Wait until the node reports a problem that contains `text`, and return that problem."""
        await eventually(lambda: "".join(map(str, self.node.findings())), containing(text))
        return next(problem for problem in map(str, self.node.findings()) if text in problem)


class JetStreamCluster:
    """A test cluster of nodes n1, n2 and so on, which share a new JetStream log.

    Each node has a data directory below `directory`.
    """

    def __init__(self, directory: Path, urls: Sequence[str], session: aiohttp.ClientSession) -> None:
        self.directory = directory
        self.session = session
        self.up: dict[str, Replica] = {}
        self.settings = {
            "mode": "jetstream",
            "cluster_id": uuid4().hex[:12],
            "nats.servers": list(urls),
            "nats.sync_interval": "always",
        }

    async def start(self, name: str, *, ready: bool = True, **values: Any) -> Replica:
        """Start a node, and by default wait until it is ready."""
        config = configured(self.directory / name, {**self.settings, "node_id": name, **values})
        stack = AsyncExitStack()
        shoald = await stack.enter_async_context(Shoald(config))
        replica = self.up[name] = Replica(
            shoald, shoald._cluster, HttpNode(shoald.urls[0], self.session), stack
        )
        await eventually(lambda: not ready or replica.node.why_unavailable() is None)
        return replica

    async def grow(self, count: int, **values: Any) -> list[Replica]:
        """Start `count` nodes. The first one is the leader."""
        started = [await self.start(f"n{number + 1}", **values) for number in range(count)]
        await eventually(lambda: len(started[0].node.members._successors()) == count - 1)
        if not started[0].node.node.leads:  # on a busy machine, another node may have become the leader
            await started[0].http.call("POST", "/v1/cluster/transfer-leader", {"node_id": "n1"})
        return started

    async def reopen(self, name: str) -> Replica:
        """Wait until a node asks to be reopened, and then do that as `shoald` does."""
        await eventually(self.up[name].node.must_reopen.is_set)
        await self.stop(name)
        return await self.start(name)

    async def stop(self, name: str) -> None:
        """Stop a node and keep its data."""
        await self.up.pop(name).stack.aclose()


@asynccontextmanager
async def jetstream_cluster(directory: Path, urls: Sequence[str] = ()) -> AsyncIterator[JetStreamCluster]:
    """A cluster whose nodes are not started yet, by default on the shared NATS server. All are stopped on exit."""
    async with aiohttp.ClientSession() as session:
        made = JetStreamCluster(directory, urls or shared_nats().urls, session)
        try:
            yield made
        finally:
            await asyncio.gather(*(made.stop(name) for name in list(made.up)))
