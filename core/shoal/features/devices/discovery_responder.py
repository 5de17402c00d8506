"""Responds to the UDP probes with which devices discover a node.

A probe without a valid message authentication code (MAC) is ignored.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

from shoal.base.address import is_loopback
from shoal.config import Config
from shoal.errors import InvalidRequest, NotFound, ShuttingDown, Unavailable
from shoal.features.devices import wire
from shoal.features.devices.registry import Device, Registry, signing_key

POLL_S: Final = 1.0
"""How often a member of a cluster checks for devices that were registered through another member."""
JOIN_S: Final = 15.0
"""How often to check for new network interfaces and join the multicast group on them."""

_ANY: Final = "0.0.0.0"  # noqa: S104 - only a socket with this address receives broadcasts
_PROBE_BYTES: Final = 128

_log = logging.getLogger("shoal.devices")


class Responder:
    """Responds to the discovery probes of devices with one of the node's `urls`, while `run` is active.

    An IPv4 URL is preferred.
    """

    def __init__(self, registry: Registry, config: Config, urls: Sequence[str]) -> None:
        self._registry = registry
        self._config = config
        # Only an IPv6 URL has a bracket, so `min` prefers the others. Probes use IPv4, so the IPv6 wildcard "::"
        # becomes that of IPv4.
        self._url = urlsplit(min(urls, key=lambda url: "[" in url))
        self._host = _ANY if self._url.hostname == "::" else str(self._url.hostname)
        self._devices: Mapping[str, Device] = {}
        self._sockets: list[socket.socket] = []
        self._join_at = 0.0
        self._woken = asyncio.Event()

    def wake(self) -> None:
        """Wake `run` so that it reloads the registry."""
        self._woken.set()

    async def run(self) -> None:
        """Until cancelled, listen for discovery probes whenever at least one device is registered.

        A standalone node without devices does not poll the device registry. It sleeps until `wake` is called.
        """
        try:
            while True:
                self._woken.clear()
                pause_s: float | None = POLL_S
                # Reading the device registry raises Unavailable while there is no leader. Keep the previous device list
                # in that case.
                with suppress(Unavailable):
                    await self._follow_registry()
                    if self._config.mode == "single":
                        pause_s = JOIN_S if self._devices else None
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause_s):
                        await self._woken.wait()
        finally:
            self._close()

    async def _follow_registry(self) -> None:
        try:
            self._devices = await self._registry.all()
        except (NotFound, ShuttingDown):
            # The device registry is kept in a store. A witness has no stores, and a new member has none yet.
            self._devices = {}
        now = asyncio.get_running_loop().time()
        if not self._devices:
            self._close()
        elif now >= self._join_at:
            try:
                await self._listen()
            except OSError as error:
                self._close()
                _log.warning(
                    "microcontrollers cannot discover this node, see discovery.device_port: %s", error
                )
            self._join_at = now + JOIN_S

    async def _listen(self) -> None:
        from shoal.peers.addresses import interface_addresses

        if not self._sockets:
            # A node on loopback does not bind `_ANY`, which would open the port to the network. But a socket with the
            # loopback address gets no multicast, so such a node needs two: the first receives the group's probes, and
            # the last sends the responses. Otherwise one socket does both.
            for address in (wire.GROUP, self._host) if is_loopback(self._host) else (_ANY,):
                self._open(address)
        for address in await asyncio.to_thread(interface_addresses) if self._host == _ANY else [self._host]:
            membership = socket.inet_aton(wire.GROUP) + socket.inet_aton(address)
            try:
                self._sockets[0].setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
            except OSError as error:
                # EADDRINUSE only means that this multicast group is already joined.
                if error.errno != errno.EADDRINUSE:
                    _log.warning(
                        "cannot receive multicast discovery requests from microcontrollers at %s: %s",
                        address,
                        error,
                    )

    def _open(self, address: str) -> None:
        opened = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._sockets.append(opened)
        opened.setblocking(False)  # noqa: FBT003 - the argument is positional-only
        # Lets several nodes on one machine share the port.
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        opened.bind((address, self._config.discovery.device_port))
        asyncio.get_running_loop().add_reader(opened, self._respond, opened)

    def _close(self) -> None:
        for opened in self._sockets:
            asyncio.get_running_loop().remove_reader(opened)
            opened.close()
        self._sockets = []
        self._join_at = 0.0

    def _respond(self, readable: socket.socket) -> None:
        # Ignore errors: anybody can send garbage to this port, and a device repeats an unanswered probe.
        with suppress(InvalidRequest, OSError):
            datagram, sender = readable.recvfrom(_PROBE_BYTES)
            signed = wire.split_mac(datagram)
            key = signing_key(self._devices.get(wire.decode_probe(signed.message)), signed)
            if key is not None:
                self._sockets[-1].sendto(wire.encode_location(key, signed.mac, self._url_for(sender)), sender)

    def _url_for(self, sender: tuple[str, int]) -> str:
        """Return the URL at which `sender` can reach this node."""
        if self._config.advertise is not None:
            return f"{self._url.scheme}://{self._config.advertise}"
        if self._host != _ANY:
            return self._url.geturl()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as route:
            route.connect(sender)  # sends nothing, but makes the kernel choose the local address
            return f"{self._url.scheme}://{route.getsockname()[0]}:{self._url.port}"
