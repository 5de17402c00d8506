"""The UDP socket for beacons, which listens on every network interface and sends one datagram on each per round.

The kernel lets a socket join a group on only about twenty interfaces (igmp_max_memberships), but delivers to
it the traffic that any socket on the machine has joined. As many extra sockets as needed therefore hold the
memberships.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import struct
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from shoal.config import DiscoveryConfig

Interface = tuple[int, str]

_log = logging.getLogger("shoal.discovery")


class Multicast:
    """Sends the datagrams from `say` (None to only listen), and calls `heard` with each one received and its source."""

    name = "multicast"

    def __init__(
        self,
        config: DiscoveryConfig,
        say: Callable[[], bytes | None],
        heard: Callable[[bytes, str], None],
        interfaces: Callable[[], Iterable[Interface]],
    ) -> None:
        self._config = config
        self._say = say
        self._heard = heard
        self.interfaces = interfaces
        self._socket: socket.socket | None = None
        self._transport: asyncio.DatagramTransport | None = None
        self._joined: dict[int, socket.socket] = {}
        self._joining: list[socket.socket] = []
        self._not_joined = ""

    async def turn(self) -> str:
        """Open the socket if necessary and send one beacon on every network. Returns any problem."""
        try:
            opened = self._socket or await self._open()
        except OSError as error:
            return f"UDP port {self._config.port} cannot be opened: {error}"
        return self._send(opened, self._say())

    async def _open(self) -> socket.socket:
        opened = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            # Several nodes on one host listen to one port; a group's datagrams go to all of them.
            opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            opened.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 1)
            opened.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 1)
            opened.bind((self._config.multicast_addr, self._config.port))
            loop = asyncio.get_running_loop()
            self._transport, _ = await loop.create_datagram_endpoint(
                lambda: _Listener(self._heard), sock=opened
            )
        except BaseException:
            opened.close()
            raise
        self._socket = opened
        self._joining = [opened]
        return opened

    def _send(self, opened: socket.socket, datagram: bytes | None) -> str:
        """Listen on each interface and send the beacon there, if there is one. Returns the problem if all fail."""
        group = (self._config.multicast_addr, self._config.port)
        errors, sent, deaf = [], False, []
        interfaces = list(self.interfaces())
        self._leave(self._joined.keys() - {index for index, _ in interfaces})
        for index, name in interfaces:
            try:
                opened.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, self._request(index))
                if not self._join(index):
                    deaf.append(name)
                if datagram is not None:
                    opened.sendto(datagram, group)
                sent = True
            except OSError as error:
                self._leave({index})
                errors.append(f"{name}: {error}")
        self._tell_deaf(deaf)
        return "" if sent else "; ".join(errors) or "there is no network interface"

    def _request(self, index: int) -> bytes:
        """An interface, and the group (`struct ip_mreqn`, ip(7))."""
        return struct.pack("4s4si", socket.inet_aton(self._config.multicast_addr), bytes(4), index)

    def _join(self, index: int) -> bool:
        """Hear the group on an interface; False if the kernel has no room for that. Raises OSError."""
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
            joining.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, self._request(index))
        except OSError as error:
            if error.errno in {errno.ENOBUFS, errno.ENOMEM}:
                return False
            if error.errno != errno.EADDRINUSE:  # the group was already joined
                raise
        self._joined[index] = joining
        return True

    def _leave(self, indexes: Iterable[int]) -> None:
        """Leave the group on missing or broken interfaces, to free memberships for others."""
        for index in indexes:
            joined = self._joined.pop(index, None)
            if joined is not None:
                with suppress(OSError):  # the kernel has forgotten it with the interface
                    joined.setsockopt(socket.IPPROTO_IP, socket.IP_DROP_MEMBERSHIP, self._request(index))

    def _tell_deaf(self, names: Sequence[str]) -> None:
        """Report once on which interfaces beacons cannot be received."""
        text = ", ".join(names)
        if text and text != self._not_joined:
            _log.warning(
                "boards on %s are not heard by multicast: the kernel has no room for more, see igmp_max_memberships",
                text,
            )
        self._not_joined = text

    async def close(self) -> None:
        if self._transport is not None:
            self._transport.close()
        self._socket, self._transport = None, None
        for joining in self._joining[1:]:  # the first is the transport's
            joining.close()
        self._joining.clear()
        self._joined.clear()


class _Listener(asyncio.DatagramProtocol):
    """Forwards incoming datagrams. Errors of single UDP datagrams are ignored."""

    def __init__(self, heard: Callable[[bytes, str], None]) -> None:
        self._heard = heard

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self._heard(data, addr[0])
