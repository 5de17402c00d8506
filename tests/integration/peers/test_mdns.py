"""mDNS on loopback: nodes find each other, invalid records are ignored, and goodbye packets are processed."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from subprocess import run

import pytest
from hypothesis import given
from hypothesis import strategies as st
from zeroconf.asyncio import AsyncServiceInfo

from shoal.cluster.discovery.beacon import NODES_MAX, Beacon, Peer
from shoal.cluster.discovery.mdns import SERVICE, Mdns, peer_of, service_info
from shoal.testing.clock import FakeClock
from tests.support.waiting import eventually

OWN = Beacon("reef", "one", ("127.0.0.1:4590",), 1, 0)


class MdnsNode:
    """One node's mDNS, limited to loopback."""

    def __init__(self, own: Beacon | None) -> None:
        self.own = own
        self.found: asyncio.Queue[Peer] = asyncio.Queue()
        self.mdns = Mdns(lambda: self.own, FakeClock(), self.found.put_nowait, lambda: ["127.0.0.1"])


@asynccontextmanager
async def opened(*nodes: MdnsNode) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(20):
            try:
                await asyncio.gather(*(node.mdns.poll() for node in nodes))
            except OSError as error:
                pytest.skip(f"no mDNS on loopback here: {error}")
            yield
    finally:
        await asyncio.gather(*(node.mdns.close() for node in nodes))


@pytest.mark.slow
async def test_nodes_find_each_other_and_a_listener_finds_both() -> None:
    one, two, listener = MdnsNode(OWN), MdnsNode(Beacon("", "two", ("127.0.0.1:4591",), 1, 0)), MdnsNode(None)
    async with opened(one, two, listener):
        assert await one.found.get() == Peer("", "two", ("127.0.0.1:4591",), 0, "mdns")
        assert await two.found.get() == Peer("reef", "one", ("127.0.0.1:4590",), 0, "mdns")
        assert {(await listener.found.get()).node_id, (await listener.found.get()).node_id} == {"one", "two"}
        one.own = Beacon("pond", "one", ("127.0.0.1:4590",), 1, 7)
        await one.mdns.poll()
        assert (await two.found.get()).cluster_id == "pond"
        await one.mdns.close()
        await eventually(lambda: not two.mdns.peers())


async def test_mdns_reopens_when_networks_change_and_reports_having_none() -> None:
    node = MdnsNode(None)
    async with opened(node):
        before = node.mdns._zeroconf
        await node.mdns.poll()
        assert node.mdns._zeroconf is before
        node.mdns.hosts = list
        assert await node.mdns.poll() == "there is no network interface"
        assert node.mdns._zeroconf is None
        node.mdns.hosts = lambda: ["127.0.0.1"]
        assert await node.mdns.poll() == ""


@pytest.mark.slow
def test_zeroconf_is_not_loaded_when_mdns_is_off() -> None:
    code = "import sys, shoal.cluster.discovery.discovery; sys.exit('zeroconf' in sys.modules)"
    assert run([sys.executable, "-c", code], check=False).returncode == 0


def info_of(
    properties: dict[bytes, bytes | None], port: int = 1, hosts: tuple[str, ...] = ("10.0.0.1",)
) -> AsyncServiceInfo:
    return AsyncServiceInfo(
        SERVICE, f"x.{SERVICE}", port=port, properties=properties, parsed_addresses=list(hosts)
    )


def test_what_a_node_announces_is_read_as_that_node() -> None:
    assert peer_of(service_info(OWN, ["10.0.0.7"]), 5) == Peer("reef", "one", ("127.0.0.1:4590",), 5, "mdns")
    everywhere = Beacon("", "n" * 64, ("0.0.0.0:4590",), 1, 0)
    assert peer_of(service_info(everywhere, ["10.0.0.7"]), 5) == Peer(
        "", "n" * 64, ("10.0.0.7:4590",), 5, "mdns"
    )


@pytest.mark.parametrize(
    "info",
    [
        info_of({}),
        info_of({b"node": None}),
        info_of({b"node": b"\xff"}),
        info_of({b"node": b"a\n"}),
        info_of({b"node": b"a" * 129}),
        info_of({b"node": b"a", b"cluster": b"\x1b[2J"}),
        info_of({b"node": b"a"}, port=0),
        info_of({b"node": b"a"}, hosts=()),
    ],
)
def test_invalid_records_yield_no_peer(info: AsyncServiceInfo) -> None:
    assert peer_of(info, 0) is None


@given(st.binary(max_size=300))
def test_any_text_record_yields_a_valid_peer_or_none(text: bytes) -> None:
    info = AsyncServiceInfo(SERVICE, f"x.{SERVICE}", port=1, properties=text, parsed_addresses=["10.0.0.1"])
    peer = peer_of(info, 0)
    assert peer is None or (peer.node_id.isprintable() and peer.cluster_id.isprintable())


async def test_memory_is_bounded_and_a_node_is_not_its_own_peer() -> None:
    node = MdnsNode(OWN)
    node.mdns._take("self", info_of({b"node": b"one"}))
    for number in range(NODES_MAX + 50):
        node.mdns._take(f"n{number}", info_of({b"node": f"n{number}".encode()}))
        node.mdns._take(f"n{number}", info_of({b"node": f"n{number}".encode()}))
    assert len(node.mdns.peers()) == node.found.qsize() == NODES_MAX
