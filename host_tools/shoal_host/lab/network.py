"""The interface of the network between the nodes, implemented by in-process proxies or by kernel namespaces."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from shoal.base.address import split_address
from shoal_host.lab.proxy import Direction, Proxy


class Network(Protocol):
    """The network between nodes 0 to n-1."""

    name: str
    """The network's name in the report."""

    async def start(self) -> None:
        """Create the network."""

    async def close(self) -> None:
        """Remove the network, whatever state it is in."""

    def host(self, node: int) -> str:
        """Return the IP address of a node."""

    def node_options(self, node: int) -> list[str]:
        """Return the options of `shoal_host.lab.node` that attach a node to this network."""

    async def cut(self, source: int, target: int) -> None:
        """Block the traffic from node `source` to node `target`, but not the reverse."""

    async def delay(self, node: int, delay_ms: int) -> None:
        """Delay everything that a node sends, and what it receives from NATS servers."""

    async def heal(self) -> None:
        """Undo all cuts and delays."""


class Proxies:
    """A `Network` with one TCP proxy for each ordered pair of nodes. All nodes are on 127.0.0.1.

    NATS `servers` are numbered after the nodes.
    """

    name = "proxies"

    def __init__(self, peers: Sequence[str], servers: Sequence[str] = ()) -> None:
        self._nodes = len(peers)
        self._peers = [*peers, *servers]
        self._directions: dict[tuple[int, int], Direction] = {}
        self._proxies: dict[tuple[int, int], Proxy] = {}

    async def start(self) -> None:
        numbers = range(len(self._peers))
        pairs = [(source, target) for source in numbers for target in numbers if source != target]
        self._directions = {pair: Direction() for pair in pairs}
        for source, target in pairs:
            host, port = split_address(self._peers[target])
            out = self._directions[source, target]
            back = self._directions[target, source]
            self._proxies[source, target] = proxy = Proxy(host, port, out, back)
            await proxy.start()

    async def close(self) -> None:
        for proxy in self._proxies.values():
            await proxy.close()

    def host(self, node: int) -> str:  # noqa: ARG002 - all nodes share one address
        return "127.0.0.1"

    def node_options(self, node: int) -> list[str]:
        options = []
        for (source, target), proxy in self._proxies.items():
            if source == node:
                options += ["--dial", f"{self._peers[target]}={proxy.address}"]
        return options

    async def cut(self, source: int, target: int) -> None:
        self._directions[source, target].cut()

    async def delay(self, node: int, delay_ms: int) -> None:
        for (source, target), direction in self._directions.items():
            # Delay what the node sends, and also what NATS sends to the node. Otherwise a JetStream follower would not
            # lag, and stale reads would go untested.
            if source == node or (target == node and source >= self._nodes):
                direction.delay_s = delay_ms / 1000

    async def heal(self) -> None:
        for direction in self._directions.values():
            direction.heal()
