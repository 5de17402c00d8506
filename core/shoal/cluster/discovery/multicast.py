"""The UDP socket that sends and receives beacons on all network interfaces.

One socket can join a multicast group on only about twenty interfaces (igmp_max_memberships), so extra sockets are
opened for any further interfaces. The main socket still receives all beacons, because Linux delivers the traffic of
groups that any socket has joined.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from shoal.base.portable.sockets import (
    bind_to_group,
    multicast_interface,
    multicast_membership,
    nonblocking_socket,
)
from shoal.config import DiscoveryConfig

Interface = tuple[int, str]
"""The index and the name of a network interface."""

_log = logging.getLogger("shoal.discovery")


class Multicast:
    """Sends and receives beacons by multicast.

    `next_beacon` returns the datagram to send, or None to send nothing. `on_datagram(data, host)` is called for each
    datagram that is received.
    """

    name = "multicast"

    def __init__(
        self,
        config: DiscoveryConfig,
        next_beacon: Callable[[], bytes | None],
        on_datagram: Callable[[bytes, str], None],
        interfaces: Callable[[], Iterable[Interface]],
    ) -> None:
        self._config = config
        self._next_beacon = next_beacon
        self._on_datagram = on_datagram
        self.interfaces = interfaces
        self._socket: socket.socket | None = None
        self._transport: asyncio.DatagramTransport | None = None
        self._joined: dict[int, socket.socket] = {}
        """Maps the index of an interface to the socket that has joined the group on it."""
        self._joining: list[socket.socket] = []
        """All sockets that can join the group, beginning with the main one."""
        self._not_joined = ""

    async def poll(self) -> str:
        """Open the socket if necessary and send one beacon on every network. Return an error message or ""."""
        try:
            opened = self._socket or await self._open()
        except OSError as error:
            return f"UDP port {self._config.port} cannot be opened: {error}"
        return self._send(opened, self._next_beacon())

    async def _open(self) -> socket.socket:
        opened = nonblocking_socket(socket.AF_INET, socket.SOCK_DGRAM)
        try:
            # Several nodes on one host can share the port, and each of them receives every multicast datagram.
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            opened.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 1)
            opened.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 1)
            bind_to_group(opened, self._config.multicast_addr, self._config.port)
            loop = asyncio.get_running_loop()
            self._transport, _ = await loop.create_datagram_endpoint(
                lambda: _Listener(self._on_datagram), sock=opened
            )
        except BaseException:
            opened.close()
            raise
        self._socket = opened
        self._joining = [opened]
        return opened

    def _send(self, opened: socket.socket, datagram: bytes | None) -> str:
        """Join the group and send `datagram` (if any) on each interface. Return an error if all fail, else ""."""
        group = (self._config.multicast_addr, self._config.port)
        errors = []
        sent = False
        not_joined = []
        interfaces = list(self.interfaces())
        self._leave(self._joined.keys() - {index for index, _ in interfaces})
        for index, name in interfaces:
            try:
                opened.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, multicast_interface(index))
                if not self._join(index):
                    not_joined.append(name)
                if datagram is not None:
                    opened.sendto(datagram, group)
                sent = True
            except OSError as error:
                self._leave({index})
                errors.append(f"{name}: {error}")
        self._warn_not_joined(not_joined)
        return "" if sent else "; ".join(errors) or "there is no network interface"

    def _join(self, index: int) -> bool:
        """Join the group on an interface. Returns False if the kernel's limit is reached. Raises OSError."""
        if index in self._joined:
            return True
        for joining in self._joining:
            if self._join_with(joining, index):
                return True
        another = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        if self._join_with(another, index):
            self._joining.append(another)
            return True
        another.close()
        return False

    def _join_with(self, joining: socket.socket, index: int) -> bool:
        try:
            joining.setsockopt(
                socket.IPPROTO_IP,
                socket.IP_ADD_MEMBERSHIP,
                multicast_membership(self._config.multicast_addr, index),
            )
        except OSError as error:
            if error.errno in {errno.ENOBUFS, errno.ENOMEM}:
                return False
            if error.errno != errno.EADDRINUSE:  # the group was already joined
                raise
        self._joined[index] = joining
        return True

    def _leave(self, indexes: Iterable[int]) -> None:
        """Leave the multicast group on these interfaces, which are missing or broken.

        This matters because the kernel limits the number of multicast memberships per socket.
        """
        for index in indexes:
            joined = self._joined.pop(index, None)
            if joined is not None:
                # Leaving the group fails if the interface was removed, but the kernel has then dropped the membership.
                with suppress(OSError):
                    joined.setsockopt(
                        socket.IPPROTO_IP,
                        socket.IP_DROP_MEMBERSHIP,
                        multicast_membership(self._config.multicast_addr, index),
                    )

    def _warn_not_joined(self, names: Sequence[str]) -> None:
        """Warn about the interfaces on which beacons cannot be received, unless the list is unchanged."""
        text = ", ".join(names)
        if text and text != self._not_joined:
            _log.warning(
                "nodes on %s cannot be discovered by multicast: raise the kernel's limit igmp_max_memberships",
                text,
            )
        self._not_joined = text

    async def close(self) -> None:
        if self._transport is not None:
            self._transport.close()
        self._socket = None
        self._transport = None
        for joining in self._joining[1:]:  # closing the transport has already closed the first socket
            joining.close()
        self._joining.clear()
        self._joined.clear()


class _Listener(asyncio.DatagramProtocol):
    """Passes incoming datagrams to `on_datagram`. Errors that affect a single datagram are ignored."""

    def __init__(self, on_datagram: Callable[[bytes, str], None]) -> None:
        self._on_datagram = on_datagram

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self._on_datagram(data, addr[0])
