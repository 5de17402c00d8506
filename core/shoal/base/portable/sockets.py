"""Socket options. Those for multicast exist everywhere with different arguments, so the system's name decides."""

from __future__ import annotations

import socket
import struct
import sys
from typing import Final

_SYSTEM: Final[str] = sys.platform


def nonblocking_socket(family: int, kind: int) -> socket.socket:
    """Return a new socket whose calls never wait."""
    made = socket.socket(family, kind)
    made.settimeout(0)
    return made


def allow_rebinding(listener: socket.socket) -> None:
    """Let a TCP socket take a port that was closed a moment ago."""
    if (
        _SYSTEM != "win32"
    ):  # Windows allows that anyway, and with this option would take a port that is in use
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def bind_to_group(receiver: socket.socket, group: str, port: int) -> None:
    """Bind a socket for the datagrams of a multicast group. Windows cannot bind to the group's address."""
    receiver.bind(("" if _SYSTEM == "win32" else group, port))


def multicast_interface(index: int) -> bytes:
    """Return the value of IP_MULTICAST_IF. Other systems than Linux read an address in 0.0.0.0/8 as an index."""
    return struct.pack("8xi" if _SYSTEM == "linux" else "!I", index)


def multicast_membership(group: str, index: int) -> bytes:
    """Return the value of IP_ADD_MEMBERSHIP: `struct ip_mreqn` on Linux, and `struct ip_mreq` elsewhere."""
    return socket.inet_aton(group) + struct.pack("4xi" if _SYSTEM == "linux" else "!I", index)
