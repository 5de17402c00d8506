"""Three real `shoald` of one cluster, exchanged board by board for another release, as an operator does it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp

from shoal_host.local.cluster_layout import free_ports, issue_identities
from tests.support.processes.shoald import Shoald
from tests.support.released.build import environ_of

BOARDS = 3
ANSWER_S = 2.0
PATIENCE_S = 30.0


class Member:
    """A board of the cluster; the clients of `shoal lab` take it for one of their nodes."""

    def __init__(self, node_id: str, data_dir: Path, port: int, settings: dict[str, str]) -> None:
        self.node_id = node_id
        self.headers: dict[str, str] = {}
        self.board = Shoald(data_dir, port)
        self._settings = settings

    @property
    def url(self) -> str:
        """Where clients reach it, whichever release it runs."""
        return self.board.url

    def run(self, release: Path | None, **settings: str) -> Shoald:
        """A process to start on its data: of a release, None for today's code."""
        environ = {**environ_of(release), **self._settings, **settings}
        self.board = Shoald(self.board.data_dir, self.board.port, environ)
        return self.board

    async def start(self, release: Path | None) -> None:
        """Run a release, and wait until it takes requests."""
        await self.run(release).start()

    async def ask(self, path: str) -> Any:
        """What it answers to a GET; None when it does not."""
        with suppress(aiohttp.ClientError, TimeoutError):
            session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=ANSWER_S))
            async with session, session.get(self.url + path) as answer:
                return await answer.json() if answer.status == 200 else None
        return None

    async def until_told(self, text: str) -> None:
        """Until this stands in what the process has written."""
        async with asyncio.timeout(PATIENCE_S):
            while text not in self.board.log:  # noqa: ASYNC110 - another process: there is nothing here to wait on
                await asyncio.sleep(0.02)

    async def lead(self) -> None:
        """Have this board lead, unless it does."""
        async with asyncio.timeout(PATIENCE_S):
            while (await self.ask("/readyz?leader=true")) is None:
                leader = (await self.ask("/v1/cluster"))["leader"]
                if leader not in {None, self.node_id}:
                    await self.change("transfer-leader", self.node_id)
                await asyncio.sleep(0.02)  # another process: there is nothing here to wait on

    async def change(self, what: str, node_id: str) -> None:
        """Have a board join, leave or lead; asked again while nobody leads, or the board has not been met."""
        async with asyncio.timeout(PATIENCE_S), aiohttp.ClientSession() as session:
            while True:
                async with session.post(f"{self.url}/v1/cluster/{what}", json={"node_id": node_id}) as answer:
                    if answer.status == 200:
                        return
                    assert answer.status in {404, 503}, await answer.text()
                await asyncio.sleep(0.02)  # another process: there is nothing here to wait on


def make_members(directory: Path, count: int, *, begin_with: int, **settings: str) -> list[Member]:
    """Boards n1 and up, with keys for TLS between them, that know each other's addresses. Blocks.

    `begin_with` of them begin the cluster together; 0: each waits to be added. `settings` are environment variables.
    """
    names = [f"n{number + 1}" for number in range(count)]
    keys = issue_identities(directory / "tls", names)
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
    """Three boards that have begun a cluster together; no process is left behind."""
    members = await asyncio.to_thread(make_members, directory, BOARDS, begin_with=BOARDS, SHOAL_STORE=stores)
    try:
        await asyncio.gather(*(member.start(release) for member in members))
        await until_all_are_connected(members)
        yield members
    finally:
        await asyncio.gather(*(member.board.close() for member in members))


async def exchange(some: Sequence[Member], release: Path | None, members: Sequence[Member]) -> None:
    """One board after the other: end it, start the release on its data, go on once all see each other again."""
    for member in some:
        assert await member.board.stop() == 0, member.board.log
        await member.start(release)
        await until_all_are_connected(members)


async def until_all_are_connected(members: Sequence[Member]) -> None:
    """Until each board says of every other that it is alive, as `shoal cluster status` shows it."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            views = await asyncio.gather(*(member.ask("/v1/cluster") for member in members))
            if all(view is not None and view["quorum"]["alive"] == len(members) for view in views):
                return
            await asyncio.sleep(0.02)  # other processes: there is nothing here to wait on
