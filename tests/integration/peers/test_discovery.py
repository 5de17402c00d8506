"""Tests that nodes on one host discover each other over real sockets, and ignore unrelated traffic."""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import socket
import struct
import subprocess
import sys
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest

from shoal.cluster.discovery.beacon import Beacon, Peer, encode
from shoal.cluster.discovery.discovery import Discovery, read_secret
from shoal.cluster.discovery.multicast import Multicast
from shoal.config import Config, DiscoveryConfig
from shoal.errors import ConfigError
from shoal.peers.known_peers import KnownPeer, load_peers
from shoal.system.node_files import PEERS_FILE
from shoal.testing.clock import FakeClock
from shoal_host.local.cluster_layout import free_ports, issue_identities
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import eventually

SECRET = b"correct horse battery"
GROUP = "239.255.77.1"


def loopback() -> list[tuple[int, str]]:
    return [(index, name) for index, name in socket.if_nameindex() if name == "lo"]


def free_port() -> int:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


@pytest.fixture(scope="module", autouse=True)
def _multicast_on_loopback() -> None:
    """Skips the tests if loopback has no multicast, as in some containers."""
    ((index, _),) = loopback()
    request = socket.inet_aton(GROUP) + bytes(4) + struct.pack("@i", index)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.settimeout(2)
        try:
            probe.bind((GROUP, 0))
            probe.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, request)
            probe.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, request)
            probe.sendto(b"anybody", (GROUP, probe.getsockname()[1]))
            probe.recv(100)
        except OSError as error:
            pytest.skip(f"no multicast on loopback here: {error}")


def cluster_config(port: int, seeds: tuple[str, ...] = ()) -> Config:
    discovery = DiscoveryConfig(port=port, multicast_addr=GROUP, interval_ms=100)
    return Config(mode="cluster", seeds=seeds, discovery=discovery, data_dir=Path("no-such-directory"))


class Turns:
    """Wakes sleeping tasks in the order in which they began to sleep."""

    def __init__(self) -> None:
        self._sleeping: list[asyncio.Future[None]] = []
        self._spare = 0

    async def get(self) -> None:
        if self._spare:
            self._spare -= 1
            return
        self._sleeping.append(asyncio.get_running_loop().create_future())
        await self._sleeping[-1]

    def put_nowait(self, _: None) -> None:
        self._sleeping = [future for future in self._sleeping if not future.done()]
        if self._sleeping:
            self._sleeping.pop(0).set_result(None)
        else:
            self._spare += 1


class DiscoveryNode:
    """One node's discovery, with a fake clock and sleeps that the test controls."""

    def __init__(self, config: Config, node_id: str, cluster_id: str = "reef") -> None:
        self.clock = FakeClock()
        self.found: asyncio.Queue[Peer] = asyncio.Queue()
        self.turns = Turns()
        self.rounds: asyncio.Queue[float] = asyncio.Queue()
        own = Beacon(cluster_id, node_id, (f"{node_id}:4590",), 1, 0) if node_id else None
        self.discovery = Discovery(
            config,
            own,
            SECRET,
            self.clock,
            on_peer=self.found.put_nowait,
            interfaces=loopback,
            sleep=self._sleep,
        )

    async def _sleep(self, seconds: float) -> None:
        self.rounds.put_nowait(seconds)
        await self.turns.get()
        self.clock.advance(seconds * 1000)

    async def next_round(self) -> None:
        self.turns.put_nowait(None)
        await self.rounds.get()


@asynccontextmanager
async def running(*nodes: DiscoveryNode) -> AsyncIterator[None]:
    tasks = [asyncio.create_task(node.discovery.run()) for node in nodes]
    try:
        async with asyncio.timeout(10):
            for node in nodes:
                assert await node.rounds.get() == 0.1
            yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def send(port: int, *datagrams: bytes) -> None:
    """Sends datagrams from another socket on the same host."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger:
        stranger.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1"))
        for datagram in datagrams:
            stranger.sendto(datagram, (GROUP, port))


async def test_two_nodes_on_one_host_find_each_other() -> None:
    config = cluster_config(free_port())
    one, two = DiscoveryNode(config, "one"), DiscoveryNode(config, "two")
    async with running(one, two):
        await one.next_round()
        await two.next_round()
        assert (await one.found.get()).node_id == "two"
        assert (await two.found.get()).addresses == ("one:4590",)
        assert [peer.node_id for peer in one.discovery.peers()] == ["two"]


async def test_cluster_nodes_list_the_peers_that_they_discovered(tmp_path):
    values = {
        "mode": "cluster",
        "discovery.secret": "a secret of the test",
        "discovery.multicast_addr": GROUP,
        "discovery.port": free_port(),
        "discovery.interval_ms": 100,
    }
    keys = await asyncio.to_thread(issue_identities, tmp_path / "tls", ["a", "b"])
    (port,) = free_ports(1)
    first = running_node(
        tmp_path / "a",
        values | {"tls_dir": keys["a"], "peer_listen": f"127.0.0.1:{port}", "bootstrap_expect": 0},
    )
    other_values = values | {"tls_dir": keys["b"], "peer_listen": "127.0.0.1:0", "bootstrap_expect": 0}
    async with first as one, running_node(tmp_path / "b", other_values) as other:
        info = await eventually(lambda: other.call("GET", "/v1/info"), lambda reply: reply.json["peers"])
        peers = info.json["peers"]
        assert (peers[0]["node_id"], peers[0]["addresses"]) == ("a", [f"127.0.0.1:{port}"])
        assert (await one.call("GET", "/v1/info")).json["node"]["mode"] == "cluster"


async def test_a_silent_node_is_forgotten() -> None:
    config = cluster_config(free_port())
    one, two = DiscoveryNode(config, "one"), DiscoveryNode(config, "two")
    async with running(one, two):
        await two.next_round()
        await one.found.get()
        one.clock.advance(351)
        assert one.discovery.peers() == []


async def test_the_address_of_a_node_with_the_same_name_is_tried_until_it_is_silent() -> None:
    """A beacon with this node's name but a different address may come from a clone of this node.

    The node dials the different address, so that TLS can identify the sender. It never dials its own address.
    """
    node = DiscoveryNode(cluster_config(free_port()), "one")
    for address in ("one:4590", "copy:4590"):
        node.discovery.receive_datagram(encode(Beacon("reef", "one", (address,), 1, 7), SECRET))
    assert node.discovery.addresses() == ["copy:4590"]
    node.clock.advance(1_000)
    node.discovery.receive_datagram(encode(Beacon("reef", "one", ("one:4590",), 1, 8), SECRET))
    assert node.discovery.addresses() == []


async def test_foreign_beacons_garbage_and_replays_are_ignored() -> None:
    port = free_port()
    node = DiscoveryNode(cluster_config(port), "one")
    old, new = (
        Beacon("reef", "two", (f"{name}:1",), 5, sequence) for name, sequence in (("old", 1), ("new", 2))
    )
    async with running(node):
        stranger = encode(Beacon("reef", "stranger", (), 1, 1), b"another secret of us")
        send(port, b"", b"x", stranger, bytes(60_000), encode(new, SECRET), encode(old, SECRET))
        send(port, encode(Beacon("reef", "last", (), 1, 1), SECRET))
        assert (await node.found.get()).addresses == ("new:1",)
        assert (await node.found.get()).node_id == "last"
        assert [peer.node_id for peer in node.discovery.peers()] == ["last", "two"]


async def test_addresses_are_the_seeds_followed_by_those_that_peers_announce() -> None:
    port = free_port()
    node = DiscoveryNode(cluster_config(port, seeds=("seed:1",)), "one")
    async with running(node):
        send(port, encode(Beacon("reef", "two", ("seed:1", "two:1"), 1, 1), SECRET))
        await node.found.get()
        assert node.discovery.addresses() == ["seed:1", "two:1"]


async def test_in_single_mode_no_socket_is_opened(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "socket", None)
    node = DiscoveryNode(Config(), "one")
    task = asyncio.create_task(node.discovery.run())
    await asyncio.sleep(0)
    assert not task.done()
    assert (node.discovery.active, node.discovery.peers(), node.rounds.qsize()) == (False, [], 0)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_a_port_that_cannot_be_opened_is_logged_once_and_retried(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "shoal.discovery")
    port = free_port()
    node = DiscoveryNode(cluster_config(port), "one")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as occupied:
        occupied.bind((GROUP, port))
        async with running(node):
            await node.next_round()
            warnings = [record for record in caplog.records if record.levelno == logging.WARNING]
            assert len(warnings) == 1
            assert f"UDP port {port} cannot be opened" in caplog.text
            occupied.close()
            await node.next_round()
            send(port, encode(Beacon("reef", "two", (), 1, 1), SECRET))
            assert (await node.found.get()).node_id == "two"
    assert "discovery by multicast works now" in caplog.text


async def test_a_host_without_networks_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    node = DiscoveryNode(cluster_config(free_port()), "one")
    node.discovery.multicast.interfaces = list
    async with running(node):
        await node.next_round()
    assert caplog.text.count("there is no network interface") == 1


async def test_a_network_that_appears_later_is_used(caplog: pytest.LogCaptureFixture) -> None:
    config = cluster_config(free_port())
    one, two = DiscoveryNode(config, "one"), DiscoveryNode(config, "two")
    one.discovery.multicast.interfaces = lambda: [(9999, "gone")]
    async with running(one, two):
        assert "gone: " in caplog.text
        one.discovery.multicast.interfaces = loopback
        await one.next_round()
        assert (await two.found.get()).node_id == "one"


async def test_stopping_closes_the_socket() -> None:
    config = cluster_config(free_port())
    for _ in range(2):
        node = DiscoveryNode(config, "one")
        async with running(node):
            pass
        assert node.discovery.multicast._transport is None


async def test_another_cluster_is_reported_once_and_never_merged(caplog: pytest.LogCaptureFixture) -> None:
    port = free_port()
    node = DiscoveryNode(cluster_config(port), "one")
    async with running(node):
        for node_id, cluster_id in (("two", "pond"), ("three", "pond"), ("four", ""), ("five", "reef")):
            send(port, encode(Beacon(cluster_id, node_id, (f"{node_id}:1",), 1, 1), SECRET))
            await node.found.get()
        assert [peer.node_id for peer in node.discovery.peers()] == ["five", "four", "three", "two"]
        assert node.discovery.addresses() == ["five:1", "four:1"]
    assert caplog.text.count("another cluster, pond, is on this network") == 1


async def test_a_wildcard_address_is_replaced_by_the_source_address() -> None:
    port = free_port()
    node = DiscoveryNode(cluster_config(port), "one")
    async with running(node):
        send(port, encode(Beacon("reef", "two", ("0.0.0.0:4590", "[::]:1", "10.0.0.9:1"), 1, 1), SECRET))
        assert (await node.found.get()).addresses == ("127.0.0.1:4590", "127.0.0.1:1", "10.0.0.9:1")


async def test_discovery_without_a_beacon_only_listens(tmp_path: Path) -> None:
    config = msgspec.structs.replace(cluster_config(free_port()), data_dir=tmp_path)
    listener, one, two = (
        DiscoveryNode(config, ""),
        DiscoveryNode(config, "one"),
        DiscoveryNode(config, "two", "pond"),
    )
    async with running(listener, one, two):
        listener.discovery.remember("one", ("one:1",))
        for node in (listener, one, two):
            await node.next_round()
        assert {(await listener.found.get()).node_id, (await listener.found.get()).node_id} == {"one", "two"}
        assert (await one.found.get()).node_id == "two"
        assert {peer.node_id for peer in one.discovery.peers()} == {"two"}
    assert not (tmp_path / PEERS_FILE).exists()


async def test_members_and_their_boot_numbers_survive_a_restart(tmp_path: Path) -> None:
    port = free_port()
    config = msgspec.structs.replace(cluster_config(port), data_dir=tmp_path)
    first = DiscoveryNode(config, "one")
    async with running(first):
        first.discovery.remember("two", ("two:1",))
        await first.rounds.get()  # Wait until the peers file has been written.
        send(port, encode(Beacon("reef", "two", ("two:1",), 7, 3), SECRET))
        await first.found.get()
        first.turns.put_nowait(None)
        first.turns.put_nowait(None)
        await first.rounds.get()
        await first.rounds.get()
    assert await asyncio.to_thread(load_peers, tmp_path) == (KnownPeer("two", ("two:1",), 7),)
    second = DiscoveryNode(config, "one")
    async with running(second):
        assert second.discovery.addresses() == ["two:1"]
        send(port, encode(Beacon("reef", "two", ("old:1",), 6, 99), SECRET))
        send(port, encode(Beacon("reef", "two", ("new:1",), 8, 1), SECRET))
        assert (await second.found.get()).addresses == ("new:1",)


async def test_a_failed_write_of_the_peers_file_is_logged_and_retried(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    config = msgspec.structs.replace(cluster_config(free_port()), data_dir=tmp_path / "file" / "below")
    (tmp_path / "file").write_bytes(b"")
    node = DiscoveryNode(config, "one")
    async with running(node):
        node.discovery.remember("two", ("two:1",))
        await node.rounds.get()
        assert caplog.text.count("discovery by peers.json failed and will be retried") == 1
        (tmp_path / "file").unlink()
        for _ in range(2):
            node.turns.put_nowait(None)
        for _ in range(2):
            await node.rounds.get()
    assert await asyncio.to_thread(load_peers, tmp_path / "file" / "below") == (KnownPeer("two", ("two:1",)),)


async def test_a_failing_method_does_not_stop_the_others(caplog: pytest.LogCaptureFixture) -> None:
    port = free_port()
    node = DiscoveryNode(cluster_config(port), "one")

    class Broken:
        """A discovery method that always raises."""

        name = "broken"

        async def poll(self) -> str:
            raise ZeroDivisionError

        async def close(self) -> None:
            """There is nothing to close."""

    node.discovery._methods.append(Broken())
    async with running(node):
        await node.rounds.get()
        for _ in range(4):
            node.turns.put_nowait(None)
            await node.rounds.get()
        send(port, encode(Beacon("reef", "two", (), 1, 1), SECRET))
        assert (await node.found.get()).node_id == "two"
    assert caplog.text.count("discovery by broken failed and will be retried") == 1


@pytest.mark.slow
async def test_in_a_flood_the_event_loop_stays_responsive_and_memory_is_bounded() -> None:
    port = free_port()
    node = DiscoveryNode(cluster_config(port), "one")
    replay = encode(Beacon("reef", "two", ("two:1",), 5, 1), SECRET)
    strangers = [
        encode(Beacon("reef", f"n{number}", (), 1, 1), b"another secret of us") for number in range(50)
    ]
    noise = [b"SHB1" + bytes(65_000), b"SHB1" + bytes(1000), b"", replay, *strangers]
    async with running(node):
        send(port, replay)
        assert (await node.found.get()).node_id == "two"
        tracemalloc.start()
        try:
            flood = asyncio.create_task(asyncio.to_thread(send, port, *noise * 150))
            turns = 0
            while not flood.done():
                await asyncio.sleep(0)
                turns += 1
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert turns > 100
        assert peak < 4_000_000
        assert [peer.node_id for peer in node.discovery.peers()] == ["two"]
        sequence = 1
        # Resend the beacon until it arrives, because the flood may have filled the socket's buffer.
        while node.found.empty():
            sequence += 1
            send(port, encode(Beacon("reef", "last", (), 1, sequence), SECRET))
            await asyncio.sleep(0)
        assert node.found.get_nowait().node_id == "last"


class TestSecret:
    """Reading the discovery secret."""

    def test_from_the_configuration(self) -> None:
        assert read_secret(DiscoveryConfig(secret=SECRET.decode())) == SECRET

    @pytest.mark.parametrize("raw", [SECRET + b"\n", SECRET + b"\r\n", b"\xef\xbb\xbf" + SECRET])
    def test_from_a_file_without_its_line_ending_and_byte_order_mark(
        self, tmp_path: Path, raw: bytes
    ) -> None:
        (tmp_path / "secret").write_bytes(raw)
        assert read_secret(DiscoveryConfig(secret_file=tmp_path / "secret")) == SECRET

    def test_random_bytes_are_kept_unchanged(self, tmp_path: Path) -> None:
        secret = bytes(range(0, 256, 8))
        (tmp_path / "secret").write_bytes(secret)
        assert read_secret(DiscoveryConfig(secret_file=tmp_path / "secret")) == secret

    def test_a_utf16_file_is_refused(self, tmp_path: Path) -> None:
        (tmp_path / "secret").write_text(SECRET.decode(), "utf-16")
        with pytest.raises(ConfigError, match="line 1 is UTF-16: save the file as UTF-8"):
            read_secret(DiscoveryConfig(secret_file=tmp_path / "secret"))

    def test_a_missing_or_short_file_is_refused(self, tmp_path: Path) -> None:
        with pytest.raises(ConfigError, match="missing cannot be read: No such file"):
            read_secret(DiscoveryConfig(secret_file=tmp_path / "missing"))
        (tmp_path / "short").write_bytes(b"short")
        with pytest.raises(ConfigError, match="at least 16"):
            read_secret(DiscoveryConfig(secret_file=tmp_path / "short"))


async def test_an_interface_that_cannot_join_the_group_is_logged_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = DiscoveryConfig(port=free_port(), multicast_addr=GROUP)
    multicast = Multicast(config, lambda: None, lambda *_: None, loopback)
    monkeypatch.setattr(multicast, "_join_with", lambda *_: False)
    for _ in range(3):
        assert await multicast.poll() == ""
    await multicast.close()
    (record,) = caplog.records
    assert record.getMessage().startswith("nodes on lo cannot be discovered by multicast")


MANY = 61
JOIN_MANY = """
import asyncio, socket
from shoal.cluster.discovery.multicast import Multicast
from shoal.config import DiscoveryConfig

async def main():
    heard = []
    one = Multicast(DiscoveryConfig(), lambda: b"beacon", lambda data, _: heard.append(data), socket.if_nameindex)
    assert await one.poll() == ""
    asked = open("/proc/net/igmp").read().count("0100FFEF")  # 239.255.0.1
    async with asyncio.timeout(10):
        while len(heard) < len(socket.if_nameindex()):
            await asyncio.sleep(0.01)
    print(asked, len(socket.if_nameindex()))
    await one.close()

asyncio.run(main())
"""


def _why_no_interfaces() -> str:
    if os.geteuid() != 0:
        return "interfaces can be made by root only"
    if not (shutil.which("ip") and shutil.which("unshare")):
        return "iproute2 or util-linux is not installed"
    make = ("unshare", "--net", "ip", "link", "add", "d0", "type", "bridge")
    return subprocess.run(make, capture_output=True, check=False, text=True).stderr


@pytest.mark.root
@pytest.mark.slow
@pytest.mark.skipif(bool(_why_no_interfaces()), reason=_why_no_interfaces())
def test_beacons_are_received_on_more_interfaces_than_one_socket_may_join() -> None:
    """On each interface, the beacon must also reach the sender's own host, where another node may run."""
    make = "ip link set lo up multicast on;" + "".join(
        f"ip link add d{each} type bridge; ip address add 10.9.{each}.1/24 dev d{each};"
        f"ip link set d{each} up multicast on;"
        for each in range(MANY)
    )
    command = ("unshare", "--net", "sh", "-c", make + 'exec "$0" -c "$1"', sys.executable, JOIN_MANY)
    run = subprocess.run(command, capture_output=True, check=False, text=True)
    assert run.stdout.split() == [str(MANY + 1)] * 2, run.stderr
