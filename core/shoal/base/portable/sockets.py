"""Socket options. Some exist on several systems with different arguments, so the system's name decides."""

from __future__ import annotations

import socket
import struct
import sys
from contextlib import suppress
from typing import Any, Final, NamedTuple

from shoal.base.portable.machine import fcntl, termios

_SYSTEM: Final[str] = sys.platform
_TCP_INFO: Final = 11
_TCP_NOTSENT_LOWAT: Final = {"linux": 25, "darwin": 0x201}
"""Portable builds of Python lack this constant, although the kernel has the option."""
_TCP_INFO_FIELDS: Final = struct.Struct("=68xI48xQQ8xI44xI28xI")
"""Of Linux's `struct tcp_info`: rtt, bytes_acked, bytes_received, notsent_bytes, delivered and rcv_ooopack."""


class TcpCounts(NamedTuple):
    """What the kernel knows about a connection.

    `received` and `taken` grow with each new byte that this side and the peer have got. A packet that arrives behind a
    lost one adds 1. `unsent` and `unacknowledged` are the bytes that wait in the kernel's queue.
    """

    received: int
    taken: int
    unsent: int
    unacknowledged: int
    trip_s: float


def tcp_counts(sock: Any) -> TcpCounts | None:
    """Return the counters of a TCP socket, or None if it is closed, or the system is not Linux."""
    if sock is None or _SYSTEM != "linux":
        return None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, _TCP_INFO_FIELDS.size)
        (queued,) = struct.unpack("i", fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4)))
    except (OSError, ValueError):  # uvloop raises ValueError for a closed socket
        return None
    # An old kernel leaves out the last fields.
    fields = _TCP_INFO_FIELDS.unpack(info.ljust(_TCP_INFO_FIELDS.size, b"\0"))
    trip_us, acknowledged, received, unsent, delivered, out_of_order = fields
    in_flight = max(0, queued - unsent)
    return TcpCounts(received + out_of_order, acknowledged + delivered, unsent, in_flight, trip_us / 1e6)


def limit_unsent_bytes(sock: Any, max_bytes: int) -> None:
    """Limit the unsent bytes in the kernel's queue of a TCP socket, where the system can."""
    if sock is not None and _SYSTEM in _TCP_NOTSENT_LOWAT:
        with suppress(OSError):  # the socket is closed already, or the kernel lacks the option
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT[_SYSTEM], max_bytes)


def reset_at_close(sock: Any) -> None:
    """Make closing a socket discard its queue. Otherwise the kernel would still send that, however long it takes."""
    if sock is not None:
        with suppress(OSError, ValueError):  # it is closed already
            linger = struct.pack("hh" if _SYSTEM == "win32" else "ii", 1, 0)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)


def nonblocking_socket(family: int, kind: int, protocol: int = 0) -> socket.socket:
    """Return a new socket whose calls never wait."""
    made = socket.socket(family, kind, protocol)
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
