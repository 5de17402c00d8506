"""Peers keep a connection while its bytes move, and only then. The tests supply the kernel's counters."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from shoal.base import silence
from shoal.base.portable.sockets import TcpCounts
from shoal.peers import acceptor, transport
from shoal.peers.frames import encode
from shoal.peers.link import HELLO_TICKS_MAX, SILENT_TICKS, Link
from tests.support.fixtures.peers import Node, PeerNetwork, peer_network
from tests.support.waiting import equal_to, eventually


class Kernel:
    """At each look, the counters of every socket have grown by `received` and `taken`."""

    def __init__(self) -> None:
        self.received = self.taken = self.unsent = self.looks = 0
        self.trip_s = 0.0

    def __call__(self, sock: Any) -> TcpCounts | None:
        if sock is None:
            return None
        self.looks += 1
        return TcpCounts(self.looks * self.received, self.looks * self.taken, self.unsent, 0, self.trip_s)


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Kernel:
    monkeypatch.setattr(silence, "tcp_counts", made := Kernel())
    return made


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[PeerNetwork]:
    async with peer_network(tmp_path) as made:
        yield made


async def bulk_link(one: Node) -> Link:
    dialler = one.transport._diallers["two"]
    await eventually(lambda: dialler.bulk and dialler.bulk.ready)
    assert dialler.bulk is not None
    return dialler.bulk


async def ticks_survived(link: Link, most: int) -> int:
    for number in range(most):
        await asyncio.sleep(0.002)  # so that the event loop's clock advances
        link.tick()
        if link._ending:
            return number
    return most


@pytest.mark.parametrize(
    ("counts", "ticks"),
    [
        pytest.param({}, SILENT_TICKS, id="cut off"),
        pytest.param({"taken": 40}, SILENT_TICKS, id="the kernel of a paused peer acknowledges pings"),
        pytest.param({"unsent": 90_000}, SILENT_TICKS, id="a transfer stands still"),
        pytest.param({"unsent": 90_000, "taken": 1_400}, 20, id="a transfer moves"),
        pytest.param({"received": 1_400}, 20, id="a TLS record is incomplete"),
        pytest.param({"trip_s": 2.0}, 8, id="a lost packet takes long to repair"),
    ],
)
async def test_a_connection_without_messages_lasts_while_bytes_move(
    cluster: PeerNetwork, kernel: Kernel, counts: dict[str, float], ticks: int
) -> None:
    one, _ = await cluster.pair()
    link = await bulk_link(one)
    vars(kernel).update(counts)
    assert await ticks_survived(link, 20) == ticks


async def test_a_hello_may_be_slow_but_not_endless(cluster: PeerNetwork, kernel: Kernel) -> None:
    one, _ = await cluster.pair()
    link = await bulk_link(one)
    link.ready = False
    kernel.received = 1
    assert await ticks_survived(link, 2 * HELLO_TICKS_MAX) == HELLO_TICKS_MAX


@pytest.mark.slow
async def test_a_tls_handshake_may_be_slow_but_not_endless(
    cluster: PeerNetwork, kernel: Kernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(acceptor, "HANDSHAKE_S_MAX", 2.5)
    kernel.received = 1
    two = await cluster.node("two", handshake_timeout_s=1.0)
    host, port = two.address.split(":")
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    reader, writer = await asyncio.open_connection(host, int(port))
    assert await asyncio.wait_for(reader.read(), 30) == b""
    writer.close()
    assert loop.time() - began_s > 2


async def test_a_peer_with_slow_pings_gets_longer_to_connect(
    cluster: PeerNetwork, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = await cluster.pair()
    await bulk_link(one)
    limits_s: list[float] = []

    async def open_link(_link: Link, _context: object, timeout_s: float) -> None:
        limits_s.append(timeout_s)

    monkeypatch.setattr(transport, "open_link", open_link)
    for trip_ms in (None, 10, 2_000):
        monkeypatch.setattr(one.transport, "rtt_ms", lambda _, trip_ms=trip_ms: trip_ms)
        await one.transport._connect(two.address, "two")
    assert limits_s == [5, 5, 8]


async def test_a_message_is_arriving_only_while_it_moves_and_lasts_a_tick(cluster: PeerNetwork) -> None:
    one, two = await cluster.pair()
    wire = (await bulk_link(one))._transport
    assert wire is not None
    frame = encode("a large event")
    wire.write(frame + frame[:1])
    await eventually(lambda: any(link._decoder.unfinished for link in two.transport._links))
    (receiving,) = (link for link in two.transport._links if link._decoder.unfinished)
    receiving.tick()
    assert not two.transport.is_arriving("one"), (
        "other messages do not prove that a particular one is on its way"
    )
    wire.write(frame[1:2])
    await eventually(lambda: receiving.silent_ticks, equal_to(0))
    receiving.tick()
    assert (two.transport.is_arriving("one"), two.transport.is_arriving("three")) == (True, False)
    receiving.tick()
    assert not two.transport.is_arriving("one")


async def test_a_peer_is_transferring_part_of_a_message_until_its_sender_is_silent(
    cluster: PeerNetwork,
) -> None:
    one, two = await cluster.pair()
    wire = (await bulk_link(one))._transport
    assert wire is not None
    await eventually(lambda: not two.transport.is_transferring())
    frame = encode("a large event")
    wire.write(frame[:-1])
    await eventually(two.transport.is_transferring)
    (receiving,) = (link for link in two.transport._links if link.is_transferring)
    await ticks_survived(receiving, 3)
    assert not two.transport.is_transferring()
