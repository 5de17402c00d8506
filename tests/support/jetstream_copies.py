"""In-process JetStream nodes for tests that control when database copies are stored in NATS."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from msgspec import structs

from shoal.config import Config, load
from shoal.jetstream.connection import Connection, connect
from shoal.jetstream.copies import Copies
from shoal.jetstream.service import JetStreamNode
from shoal.node.node import Dependencies, Node
from tests.support.fixtures.nodes import small
from tests.support.waiting import eventually


class Log:
    """A test cluster's log in JetStream. `connection` is the test's own NATS connection, not a node's."""

    connection: Connection

    def __init__(self, urls: Sequence[str], directory: Path) -> None:
        self.urls = ",".join(urls)
        self.cluster_id = f"copies-{os.urandom(4).hex()}"
        self.directory = directory

    def config(self, name: str, **nats: Any) -> Config:
        """The configuration of the node `name`."""
        given = {"mode": "jetstream", "cluster_id": self.cluster_id, "node_id": name}
        loaded = load({**given, "nats.servers": self.urls, "nats.sync_interval": "always"}, {}, None)
        return structs.replace(
            small(self.directory / name), **given, nats=structs.replace(loaded.nats, **nats)
        )

    @asynccontextmanager
    async def node(
        self, name: str, *, leads: bool = True, dependencies: Dependencies | None = None, **nats: Any
    ) -> AsyncIterator[Node]:
        """Run a node and wait until its stores exist. With `leads`, also wait until it is the leader."""
        async with await JetStreamNode.open(self.config(name, **nats), dependencies=dependencies) as running:
            running._copies.run = asyncio.Event().wait  # the test decides when to copy
            await running.start()
            node = running.node
            await eventually(lambda: "main" in node.stores and (node.leads or not leads))
            yield node

    def copies(self, node: Node) -> Copies:
        """Return a `Copies` object that uploads the databases of `node` over the test's NATS connection."""
        return Copies(node, self.connection, node.consensus.record_copy)

    async def folders(self) -> set[str]:
        """Return the names of the folders that have at least one chunk in the NATS object store bucket."""
        names = self.connection.names
        request = {"subjects_filter": f"{names.objects}.C.>"}
        info = await self.connection.api(f"STREAM.INFO.{names.bucket_stream}", request)
        return {subject.split(".")[-1].split("_")[0] for subject in info["state"].get("subjects", ())}


@asynccontextmanager
async def new_log(urls: Sequence[str], directory: Path) -> AsyncIterator[Log]:
    """Yields a `Log` with a new cluster id. Its JetStream streams do not exist yet."""
    log = Log(urls, directory)
    log.connection = await connect(log.config("test"), "test")
    try:
        yield log
    finally:
        await log.connection.close()
