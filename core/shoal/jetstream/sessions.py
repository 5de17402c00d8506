"""Forwards HTTP requests to other nodes through tunnels over NATS."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from yarl import URL

from shoal.errors import NoLeader
from shoal.http.leader_proxy import CONNECT_S, Responding, new_session
from shoal.jetstream.peers import Peers
from shoal.system.aiohttp_private import CustomConnector


class _TunnelConnector(CustomConnector):
    """An aiohttp connector that tunnels through NATS. The URL's host is the address of the peer process."""

    def __init__(self, peers: Peers) -> None:
        super().__init__(limit=0)  # no connection limit, because long polls could use up the pool
        self._peers = peers

    async def attach(self, host: str, protocol: asyncio.Protocol) -> None:
        """Open a tunnel, and wait until the other node accepts it. A failure here means that no request was sent."""
        tunnel = self._peers.open(host, "open http", protocol)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(CONNECT_S):
                    await tunnel.responded.wait()
        finally:
            if not tunnel.responded.is_set():
                tunnel.abort()
        if tunnel.is_closing():
            raise NoLeader("the leader cannot be reached through NATS: try again")


class TunnelSessions:
    """Implements shoal.http.leader_proxy.Sessions with tunnels."""

    def __init__(self, peers: Peers) -> None:
        self._session = new_session(_TunnelConnector(peers))

    def request(self, node_id: str, address: str, method: str, target: str, **options: Any) -> Responding:  # noqa: ARG002 - a port
        """Send a request to the process at `address`."""
        return self._session.request(method, URL(f"http://{address}{target}", encoded=True), **options)

    async def close(self) -> None:
        """Close the connections."""
        await self._session.close()
