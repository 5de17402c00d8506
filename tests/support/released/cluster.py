"""A cluster of three real `shoald` processes, whose release is replaced node by node as in a rolling update."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp

from shoal.security.certificates import make_ca
from shoal.security.identity import issue
from shoal_host.local.cluster_layout import free_ports
from tests.support.processes.shoald import Shoald
from tests.support.released import data as kept
from tests.support.released.build import environ_of
from tests.support.waiting import containing, equal_to, eventually

CLUSTER_ID = "released"
"""As in the recordings."""
NODE_COUNT = 3
RESPONSE_TIMEOUT_S = 2.0
TIMEOUT_S = 30.0


class Member:
    """A member of the test cluster. It has the interface that the `shoal lab` clients expect of a node."""

    def __init__(self, node_id: str, data_dir: Path, port: int, settings: dict[str, str]) -> None:
        self.node_id = node_id
        self.headers: dict[str, str] = {}
        self.node = Shoald(data_dir, port)
        self._settings = settings

    @property
    def url(self) -> str:
        """The node's URL. It stays the same when the node is restarted with another release of shoal."""
        return self.node.url

    def run(self, release: Path | None, **settings: str) -> Shoald:
        """Returns a new, unstarted shoald process that uses this member's data directory.

        The process runs `release`, or the current code if `release` is None.
        """
        environ = {**environ_of(release), **self._settings, **settings}
        self.node = Shoald(self.node.data_dir, self.node.port, environ)
        return self.node

    async def start(self, release: Path | None) -> None:
        """Starts a node that runs `release` (None for the current code), and waits until it accepts requests."""
        await self.run(release).start()

    async def get_json(self, path: str) -> Any:
        """The JSON body of a GET request, or None if the request fails."""
        with suppress(aiohttp.ClientError, TimeoutError):
            session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=RESPONSE_TIMEOUT_S))
            async with session, session.get(self.url + path) as response:
                return await response.json() if response.status == 200 else None
        return None

    async def until_logged(self, text: str) -> None:
        """Waits until the node's log contains `text`."""
        await eventually(lambda: self.node.log, containing(text))

    async def lead(self) -> None:
        """Transfers leadership to this node, unless it is already the leader."""
        async with asyncio.timeout(TIMEOUT_S):
            while (await self.get_json("/readyz?leader=true")) is None:
                view = await self.get_json("/v1/cluster")
                # A member that has just joined is a learner until it has caught up.
                roles = {each["id"]: each["role"] for each in view["members"]}
                if (
                    view["leader"] not in {None, self.node_id}
                    and roles.get(self.node_id, "learner") != "learner"
                ):
                    await self.change("transfer-leader", self.node_id)
                await asyncio.sleep(0.02)  # The node is a separate process, so poll it.

    async def change(self, what: str, node_id: str) -> None:
        """Requests the cluster operation `what` for a node: joining, leaving or becoming leader.

        Retries while the cluster has no leader, or has not yet discovered the node.
        """

        async def post() -> int:
            async with aiohttp.request(
                "POST", f"{self.url}/v1/cluster/{what}", json={"node_id": node_id}
            ) as response:
                assert response.status in {200, 404, 503}, await response.text()
                return response.status

        await eventually(post, equal_to(200))


def make_members(
    directory: Path, count: int, *, begin_with: int, prefix: str = "n", **settings: str
) -> list[Member]:
    """Creates the members n1, n2 and so on, with TLS keys and each other's addresses. Blocks.

    `begin_with` is the number of members that bootstrap the cluster together. If it is 0, every member waits to be
    added to a cluster. `settings` are environment variables.
    """
    names = [f"{prefix}{number + 1}" for number in range(count)]
    keys = {name: directory / "tls" / name for name in names}
    authority = make_ca(CLUSTER_ID)
    for name, place in keys.items():
        issue(authority, name, place)
    ports = free_ports(2 * count)
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(names, ports[count:], strict=True)}
    return [
        Member(
            name,
            directory / name,
            port,
            {
                "SHOAL_BOOTSTRAP_EXPECT": str(begin_with),
                "SHOAL_DISCOVERY_METHODS": "static",
                "SHOAL_MODE": "cluster",
                "SHOAL_NODE_ID": name,
                "SHOAL_PEER_LISTEN": peers[name],
                "SHOAL_SEEDS": ",".join(peer for other, peer in peers.items() if other != name),
                "SHOAL_STORAGE_RESERVE_BYTES": "0",
                "SHOAL_STORAGE_SEGMENT_BYTES": str(64 * 1024),
                "SHOAL_TLS_DIR": str(keys[name]),
                **settings,
            },
        )
        for name, port in zip(names, ports[:count], strict=True)
    ]


@asynccontextmanager
async def cluster(directory: Path, release: Path | None, stores: str = "main") -> AsyncIterator[list[Member]]:
    """Runs three nodes that have bootstrapped a cluster, and stops all of them afterwards."""
    members = await asyncio.to_thread(
        make_members, directory, NODE_COUNT, begin_with=NODE_COUNT, SHOAL_STORE=stores
    )
    try:
        await asyncio.gather(*(member.start(release) for member in members))
        await until_all_are_connected(members)
        yield members
    finally:
        await asyncio.gather(*(member.node.close() for member in members))


@asynccontextmanager
async def grown_from(commit: str, directory: Path, release: Path) -> AsyncIterator[list[Member]]:
    """Runs three nodes of `release`. The first has the recorded data of `commit`, whose level nobody has raised."""
    members = await asyncio.to_thread(make_members, directory, NODE_COUNT, begin_with=0, prefix="board-")
    first, *others = members
    await asyncio.to_thread(kept.unpack, commit, kept.BOARD, first.node.data_dir)
    try:
        await first.start(release)
        for member in others:
            await member.run(release).launch()
            await first.change("join", member.node_id)
            await member.node.until_ready()
        await until_all_are_connected(members)
        yield members
    finally:
        await asyncio.gather(*(member.node.close() for member in members))


async def replace_release(some: Sequence[Member], release: Path | None, members: Sequence[Member]) -> None:
    """Restarts the nodes one by one with another release, and waits for all to reconnect after each restart."""
    for member in some:
        assert await member.node.stop() == 0, member.node.log
        await member.start(release)
        await until_all_are_connected(members)


async def until_all_are_connected(members: Sequence[Member]) -> None:
    """Waits until each node reports all members as alive, as in `shoal cluster status`."""

    async def views() -> list[Any]:
        return await asyncio.gather(*(member.get_json("/v1/cluster") for member in members))

    await eventually(
        views, lambda found: all(view and view["quorum"]["alive"] == len(members) for view in found)
    )
