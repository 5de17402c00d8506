"""Finds the nodes of a cluster by several methods in parallel. A standalone node does no discovery.

The results are untrusted hints about where to connect. Network errors are logged and retried, and never stop the node.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, Protocol

import msgspec

from shoal.base.address import split_address
from shoal.base.clock import Clock
from shoal.cluster.discovery.beacon import NODES_MAX, Beacon, DiscoveredPeers, Peer, decode, encode
from shoal.cluster.discovery.kubernetes import K8s
from shoal.cluster.discovery.mdns import Mdns
from shoal.cluster.discovery.multicast import Interface, Multicast
from shoal.config import Config, DiscoveryConfig
from shoal.errors import ConfigError
from shoal.peers.addresses import ADDRESSES_MAX
from shoal.peers.known_peers import KnownPeer, KnownPeers, load_peers, save_peers
from shoal.system.node_files import PEERS_FILE
from shoal.system.text_files import without_mark

SECRET_BYTES_MIN: Final = 16
_EXPIRE_BEACONS: Final = 3.5
"""A peer expires after this many intervals, which is three missed beacons. Two are tolerated as packet loss."""

_log: Final = logging.getLogger("shoal.discovery")


class Method(Protocol):
    """A discovery method. `poll` runs once per interval and returns an error message, or "" on success."""

    name: str

    async def poll(self) -> str: ...

    async def close(self) -> None: ...


def read_secret(config: DiscoveryConfig) -> bytes:
    """The shared secret, from the configuration or its file. Blocks. Raises ConfigError."""
    if config.secret_file is None:
        return (config.secret or "").encode()
    try:
        # The bytes are not decoded as text, because a secret may be binary.
        secret = without_mark(config.secret_file.read_bytes()).strip()
    except OSError as error:
        raise ConfigError(
            "discovery.secret_file", f"{config.secret_file} cannot be read: {error.strerror}"
        ) from error
    except ValueError as error:
        raise ConfigError("discovery.secret_file", f"{config.secret_file}: {error}") from error
    if len(secret) < SECRET_BYTES_MIN:
        advice = (
            f"{config.secret_file} holds {len(secret)} bytes, but a secret needs at least {SECRET_BYTES_MIN}"
        )
        raise ConfigError("discovery.secret_file", advice)
    return secret


class Discovery:
    """Announces this node and discovers other nodes, for as long as `run` is running.

    `own` is this node's beacon, sent every `interval_ms` with an increasing sequence number. If `own` is None, the node
    only listens. `on_peer` is called when a peer appears, reappears or changes.
    """

    def __init__(
        self,
        config: Config,
        own: Beacon | None,
        secret: bytes,
        clock: Clock,
        *,
        on_peer: Callable[[Peer], None] = lambda _: None,
        interfaces: Callable[[], Iterable[Interface]] = socket.if_nameindex,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._interval_s = config.discovery.interval_ms / 1000
        self._seeds = config.seeds
        self.active: Final = config.mode == "cluster"
        self._own = own
        self._secret = secret
        self._clock = clock
        self._on_peer = on_peer
        self._sleep = sleep
        self._expire_ms = expire_ms = round(config.discovery.interval_ms * _EXPIRE_BEACONS)
        self._peers = DiscoveredPeers("" if own is None else own.node_id, expire_ms)
        self._data_dir = config.data_dir
        self._known = KnownPeers()
        self._known_changed = asyncio.Event()
        self._foreign: set[str] = set()
        """The ids of the other clusters about which a warning was logged."""
        self._duplicates: dict[str, int] = {}
        """Maps each address that another node announces under this node's id to when it was last heard."""
        self.multicast = Multicast(config.discovery, self._next_beacon, self.receive_datagram, interfaces)
        self.mdns = Mdns(lambda: self._own, clock, self._discovered)
        port = split_address(config.peer_listen or config.listen)[1]
        self.k8s = K8s(config.discovery.k8s_service or "", port, clock, expire_ms)
        offered: list[Method] = [self.multicast, self.mdns, self.k8s]
        self._methods = [method for method in offered if method.name in config.discovery.methods]
        self._problems: dict[str, str] = {}

    def peers(self) -> list[Peer]:
        """Return the recently discovered nodes, sorted by id. A node's signed beacon overrides its mDNS record."""
        discovered = {peer.node_id: peer for peer in self.mdns.peers()}
        discovered |= {peer.node_id: peer for peer in self._peers.alive(self._clock.monotonic_ms())}
        return [discovered[node_id] for node_id in sorted(discovered)]

    def addresses(self) -> list[str]:
        """Return the addresses at which to look for members: seeds, discovered nodes and last known addresses.

        Nodes of other clusters are left out. A node that announces this node's own id (usually a cloned card) is
        included, so that the TLS handshake can detect the duplicate.
        """
        discovered = [each for peer in self.peers() if not self._is_foreign(peer) for each in peer.addresses]
        known = [address for peer in self._known.all() for address in peer.addresses]
        return list(
            dict.fromkeys([*self._seeds, *discovered, *self._duplicates, *self.k8s.addresses(), *known])
        )

    def remember(self, node_id: str, addresses: Sequence[str]) -> None:
        """Persist a member's address after a successful TLS handshake."""
        self._known.remember(node_id, addresses)
        self._known_changed.set()

    def moved(self, addresses: Sequence[str]) -> None:
        """Announce these addresses from now on."""
        if self._own is not None:
            self._own = msgspec.structs.replace(self._own, addresses=tuple(addresses))

    async def run(self) -> None:
        """Announce this node and discover others until cancelled."""
        if not self.active:
            await asyncio.Event().wait()
        async with asyncio.TaskGroup() as tasks:
            if self._own is not None:
                tasks.create_task(self._keep_known(await self._restore_known()))
            for method in self._methods:
                tasks.create_task(self._repeat(method))

    def receive_datagram(self, datagram: bytes, sender: str = "") -> None:
        """Handle an untrusted datagram from the host `sender`."""
        beacon = decode(datagram, self._secret)
        if beacon is None:
            return
        announced = tuple(_reachable(address, sender) for address in beacon.addresses)
        if self._own is not None and beacon.node_id == self._own.node_id:
            self._record_duplicate_id(announced, self._own.addresses)
        peer = self._peers.receive(
            msgspec.structs.replace(beacon, addresses=announced), self._clock.monotonic_ms()
        )
        if self._known.count_boot(beacon.node_id, self._peers.boot_of(beacon.node_id)):
            self._known_changed.set()
        if peer is not None:
            self._discovered(peer)

    def _record_duplicate_id(self, announced: tuple[str, ...], own: tuple[str, ...]) -> None:
        """Record the addresses of another node that uses this node's id. This node's own beacons are ignored."""
        now_ms = self._clock.monotonic_ms()
        alive = {address: at for address, at in self._duplicates.items() if now_ms - at <= self._expire_ms}
        others = [address for address in announced if address not in own]
        self._duplicates = dict(list((alive | dict.fromkeys(others, now_ms)).items())[-ADDRESSES_MAX:])

    def _discovered(self, peer: Peer) -> None:
        where = ", ".join(peer.addresses) or "no address"
        if not self._is_foreign(peer):
            cluster = peer.cluster_id or "none yet"
            _log.info(
                "discovered node %s of cluster %s at %s via %s", peer.node_id, cluster, where, peer.method
            )
        elif peer.cluster_id not in self._foreign and len(self._foreign) < NODES_MAX:
            self._foreign.add(peer.cluster_id)
            _log.warning(
                "another cluster, %s, is on this network (board %s at %s); it is ignored",
                *(peer.cluster_id, peer.node_id, where),
            )
        self._on_peer(peer)

    def _is_foreign(self, peer: Peer) -> bool:
        mine = "" if self._own is None else self._own.cluster_id
        return mine != "" and peer.cluster_id not in {"", mine}

    def _next_beacon(self) -> bytes | None:
        if self._own is None:
            return None
        self._own = msgspec.structs.replace(self._own, sequence=self._own.sequence + 1)
        return encode(self._own, self._secret)

    async def _repeat(self, method: Method) -> None:
        """Run one discovery method once per interval, independently of the other methods."""
        try:
            while True:
                try:
                    problem = await method.poll()
                except Exception as error:  # noqa: BLE001 - a failure must not stop the node
                    problem = repr(error)
                self._log_status(method.name, problem)
                await self._sleep(self._interval_s)
        finally:
            await method.close()

    def _log_status(self, name: str, problem: str) -> None:
        before = self._problems.get(name, "")
        if problem and problem != before:
            _log.warning("discovery by %s failed and will be retried: %s", name, problem)
        elif before and not problem:
            _log.info("discovery by %s works now", name)
        self._problems[name] = problem

    async def _restore_known(self) -> tuple[KnownPeer, ...]:
        saved = await asyncio.to_thread(load_peers, self._data_dir)
        self._known.restore(saved)
        # Beacons from before a peer's last known boot are rejected, even after this node has restarted.
        self._peers.expect_boots({peer.node_id: peer.boot_counter for peer in saved})
        return saved

    async def _keep_known(self, saved: tuple[KnownPeer, ...]) -> None:
        """Save the known peers when they change, but at most once per interval, to limit flash wear."""
        while True:
            await self._known_changed.wait()
            self._known_changed.clear()
            known = self._known.all()
            if known != saved:
                try:
                    await asyncio.to_thread(save_peers, self._data_dir, known)
                except OSError as error:
                    self._log_status(PEERS_FILE, str(error))
                    self._known_changed.set()
                else:
                    self._log_status(PEERS_FILE, "")
                    saved = known
                await self._sleep(self._interval_s)


def _reachable(address: str, sender: str) -> str:
    """Replace a wildcard address with the datagram's source address."""
    host, colon, port = address.rpartition(":")
    return f"{sender}{colon}{port}" if sender and host in {"0.0.0.0", "[::]"} else address  # noqa: S104 - recognised
