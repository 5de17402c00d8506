"""Tests for the lab's network namespaces: one-way partitions and cleanup. They need namespace support."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import threading
from contextlib import asynccontextmanager

import aiohttp
import pytest

from shoal.errors import Unavailable
from shoal_host.lab import namespaces
from shoal_host.lab.guide_consumers import GuideConsumers
from shoal_host.lab.namespaces import Namespaces, remove_leftovers
from shoal_host.lab.node import enter_namespace
from shoal_host.terminal.exits import Failure
from tests.support.fixtures import cli
from tests.support.fixtures.tokens import bearer

PORT = 4590
SHORT_S = 0.2
"""How long to wait for a datagram that must not arrive."""

REASON = asyncio.run(namespaces.why_unavailable(delays=False))
pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(bool(REASON), reason=f"namespaces are not available: {REASON}"),
]


def ours(pid: int) -> list[str]:
    """Return the network namespaces and links that were created by the lab process `pid`."""
    names = asyncio.run(namespaces._names())
    return [name for name in names if f"-{pid}-" in name or name.startswith((f"shl{pid}b", f"shl{pid}n"))]


def socket_in(network: Namespaces, node: int) -> socket.socket:
    """A datagram socket of a node, created by a thread that enters the node's namespace."""
    made: list[socket.socket] = []

    def make() -> None:
        enter_namespace(network.node_options(node)[1])
        opened = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        opened.bind((network.host(node), PORT))
        made.append(opened)

    thread = threading.Thread(target=make)
    thread.start()
    thread.join()
    return made[0]


def dead_pid() -> int:
    """The id of a process that has exited."""
    process = subprocess.Popen([sys.executable, "-c", ""])
    process.wait()
    return process.pid


@pytest.fixture
def network():
    made = Namespaces(3, dead_pid())
    asyncio.run(made.start())
    yield made
    asyncio.run(made.close())


def passes(source: socket.socket, target: socket.socket) -> bool:
    """Whether a datagram arrives."""
    mark = os.urandom(8)
    source.sendto(mark, target.getsockname())
    target.settimeout(SHORT_S)
    try:
        while target.recv(8) != mark:
            pass
    except TimeoutError:
        return False
    return True


def test_cuts_are_one_way_and_can_be_healed(network) -> None:
    sockets = [socket_in(network, node) for node in range(3)]
    a, b, c = sockets
    try:
        assert passes(a, b)
        assert passes(b, a)
        asyncio.run(network.cut(0, 1))
        assert not passes(a, b)
        assert passes(b, a)
        assert passes(a, c)
        asyncio.run(network.cut(1, 0))
        assert not passes(b, a)
        asyncio.run(network.heal())
        assert passes(a, b)
        assert passes(b, a)
    finally:
        for each in sockets:
            each.close()


def test_the_lab_reaches_every_node(network) -> None:
    with socket_in(network, 2) as node, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as own:
        assert passes(own, node)


def test_nothing_is_left_behind() -> None:
    network = Namespaces(2, dead_pid())
    asyncio.run(network.start())
    assert len(ours(network._pid)) == 5
    asyncio.run(network.close())
    assert ours(network._pid) == []
    asyncio.run(network.close())  # Closing twice is harmless.


@pytest.mark.slow
def test_leftovers_of_a_killed_lab_are_removed_but_a_running_lab_is_untouched() -> None:
    dead, running = Namespaces(1, dead_pid()), Namespaces(1)
    asyncio.run(dead.start())
    asyncio.run(running.start())
    try:
        assert ours(dead._pid) == []  # Starting the second lab has removed the killed lab's leftovers.
        asyncio.run(dead.start())
        asyncio.run(remove_leftovers())
        assert ours(dead._pid) == []
        assert len(ours(os.getpid())) == 3
    finally:
        asyncio.run(running.close())
        asyncio.run(dead.close())


def test_a_start_that_fails_leaves_nothing() -> None:
    first, second = Namespaces(1), Namespaces(1)
    asyncio.run(first.start())
    try:
        with pytest.raises(Failure, match="File exists"):
            asyncio.run(second.start())
        assert ours(os.getpid()) == []
    finally:
        asyncio.run(first.close())


@pytest.mark.slow
def test_consumers_begin_with_a_token_that_every_node_accepts(tmp_path, monkeypatch) -> None:
    """Nodes need tokens only in namespaces, because they do not listen on loopback there."""
    statuses = []

    @asynccontextmanager
    async def try_the_token_and_stop(consumers, _log):
        async with aiohttp.ClientSession(headers=bearer(consumers._access["token"])) as session:
            for url in consumers._urls:
                async with session.get(f"{url}/v1/info") as response:
                    statuses.append(response.status)
        raise Unavailable("the test needs no faults")
        yield

    monkeypatch.setattr(GuideConsumers, "running", try_the_token_and_stop)
    result = cli.run("lab", "--network", "namespaces", "--faults", "pause", "--data-dir", str(tmp_path))
    assert statuses == [200] * 3, result.output
