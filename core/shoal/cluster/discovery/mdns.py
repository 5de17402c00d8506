"""Discovery by multicast DNS: announces this node as a `_shoal._tcp.local.` service and browses for others.

The records are unsigned, so they are only hints. The zeroconf package is imported only if this method is enabled.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from shoal.base.address import join_address, split_address
from shoal.base.clock import Clock
from shoal.cluster.discovery.beacon import NODES_MAX, TEXT_MAX, Beacon, Peer
from shoal.peers.addresses import ADDRESSES_MAX, interface_addresses

if TYPE_CHECKING:
    from zeroconf import ServiceInfo, Zeroconf
    from zeroconf.asyncio import AsyncServiceBrowser, AsyncServiceInfo, AsyncZeroconf

SERVICE: Final = "_shoal._tcp.local."
QUERIES_MAX: Final = 16
_QUERY_MS: Final = 3000
_WILDCARDS: Final = frozenset({"0.0.0.0", "::"})  # noqa: S104 - recognised, not listened on

_log: Final = logging.getLogger("shoal.discovery")


class Mdns:
    """Announces this node by mDNS, and calls `on_peer` for each new or changed peer.

    The callback `own` returns the beacon to announce, or None to announce nothing.
    """

    name = "mdns"

    def __init__(
        self,
        own: Callable[[], Beacon | None],
        clock: Clock,
        on_peer: Callable[[Peer], None],
        hosts: Callable[[], list[str]] = interface_addresses,
    ) -> None:
        self._own = own
        self._clock = clock
        self._on_peer = on_peer
        self.hosts = hosts
        self._opened: list[str] = []
        """The addresses that this machine had when the sockets were opened."""
        self._announced: Beacon | None = None
        self._zeroconf: AsyncZeroconf | None = None
        self._browser: AsyncServiceBrowser | None = None
        self._info: AsyncServiceInfo | None = None
        self._queries: dict[str, asyncio.Task[None]] = {}
        self._found: dict[str, Peer] = {}  # by the service's name

    def peers(self) -> list[Peer]:
        """The currently announced peers, sorted by node id."""
        return sorted(self._found.values(), key=lambda peer: peer.node_id)

    async def poll(self) -> str:
        """Open the mDNS sockets if needed, and update this node's announcement. Return an error message or "".

        The sockets are reopened when the machine's network addresses change.
        """
        hosts = await asyncio.to_thread(self.hosts)
        if hosts != self._opened:
            await self.close()
        if not hosts:
            return "there is no network interface"
        if self._zeroconf is None:
            await self._open(hosts)
        await self._announce(hosts)
        return ""

    async def close(self) -> None:
        """Withdraw the announcement and stop all queries."""
        for task in self._queries.values():
            task.cancel()
        self._queries.clear()
        self._found.clear()
        browser = self._browser
        zeroconf = self._zeroconf
        self._browser = self._zeroconf = self._info = self._announced = None
        self._opened = []
        if browser is not None:
            await browser.async_cancel()
        if zeroconf is not None:
            await zeroconf.async_close()

    async def _open(self, hosts: list[str]) -> None:
        from zeroconf import IPVersion
        from zeroconf.asyncio import AsyncServiceBrowser, AsyncZeroconf

        self._zeroconf = AsyncZeroconf(interfaces=hosts, ip_version=IPVersion.V4Only)
        self._opened = hosts
        self._browser = AsyncServiceBrowser(self._zeroconf.zeroconf, SERVICE, handlers=[self._changed])

    async def _announce(self, hosts: list[str]) -> None:
        own = self._own()
        zeroconf = self._zeroconf
        if (
            own is None
            or zeroconf is None
            or (self._announced is not None and _announcement(self._announced) == _announcement(own))
        ):
            return
        info = service_info(own, hosts)
        if self._info is None:
            await zeroconf.async_register_service(info)
        else:
            await zeroconf.async_update_service(info)
        self._info = info
        self._announced = own

    def _changed(self, zeroconf: Zeroconf, service_type: str, name: str, state_change: Any) -> None:
        from zeroconf import ServiceStateChange

        mine = self._info is not None and name == self._info.name
        if state_change is ServiceStateChange.Removed:
            self._found.pop(name, None)
        elif not mine and name not in self._queries and len(self._queries) < QUERIES_MAX:
            task = asyncio.get_running_loop().create_task(self._query(zeroconf, service_type, name))
            self._queries[name] = task
            task.add_done_callback(lambda _: self._queries.pop(name, None))

    async def _query(self, zeroconf: Zeroconf, service_type: str, name: str) -> None:
        from zeroconf.asyncio import AsyncServiceInfo

        try:
            info = AsyncServiceInfo(service_type, name)
            if await info.async_request(zeroconf, _QUERY_MS):
                self._take(name, info)
        except Exception as error:  # noqa: BLE001 - untrusted records may raise any error
            _log.debug("ignoring an mDNS service: %r", error)

    def _take(self, name: str, info: ServiceInfo) -> None:
        peer = peer_of(info, self._clock.monotonic_ms())
        own = self._own()
        if peer is None or (own is not None and peer.node_id == own.node_id):
            return
        before = self._found.get(name)
        if before is None and len(self._found) >= NODES_MAX:
            return
        self._found[name] = peer
        if before is None or _announcement(before) != _announcement(peer):
            self._on_peer(peer)


def service_info(own: Beacon, hosts: list[str]) -> AsyncServiceInfo:
    """Return this node's mDNS records. They are named by a hash, since a node id may be too long for a DNS label."""
    from zeroconf.asyncio import AsyncServiceInfo

    label = hashlib.sha256(own.node_id.encode()).hexdigest()[:32]
    host, port = split_address(own.addresses[0])
    # Only a specific IPv4 address is announced as it is. Anything else is replaced by the machine's addresses.
    literal = [] if host in _WILDCARDS or ":" in host or not host[-1].isdigit() else [host]
    return AsyncServiceInfo(
        SERVICE,
        f"{label}.{SERVICE}",
        port=port,
        properties={"cluster": own.cluster_id, "node": own.node_id},
        server=f"{label}.local.",
        parsed_addresses=literal or hosts,
    )


def peer_of(info: ServiceInfo, now_ms: int) -> Peer | None:
    """The node that a service announces, or None if its records are invalid."""
    try:
        cluster_id = (info.properties.get(b"cluster") or b"").decode()
        node_id = (info.properties.get(b"node") or b"").decode()
    except UnicodeDecodeError:
        return None
    valid = all(len(name) <= TEXT_MAX and name.isprintable() for name in (cluster_id, node_id))
    hosts = info.parsed_addresses()[:ADDRESSES_MAX]
    if not (valid and node_id and info.port and hosts):
        return None
    addresses = tuple(join_address(host, info.port) for host in hosts)
    return Peer(cluster_id, node_id, addresses, now_ms, "mdns")


def _announcement(source: Beacon | Peer) -> tuple[str, str, tuple[str, ...]]:
    return source.cluster_id, source.node_id, source.addresses
