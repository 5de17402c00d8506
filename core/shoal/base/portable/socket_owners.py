"""Asks Linux which user owns the other end of a TCP connection within this machine. See sock_diag(7)."""

from __future__ import annotations

import os
import socket
import struct
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final

from shoal.base.portable.sockets import nonblocking_socket

_AF_NETLINK: Final = 16
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_LISTEN: Final = 10
_LOOPBACK_INDEX: Final = 1
"""Naming this interface also finds a socket that is bound to it. The index is the same in every network namespace."""
_ALL_BITS: Final = 0xFFFF_FFFF
_REQUEST: Final = struct.Struct("=IHH8x BB2xI 2s2s16s16sIII")
"""`struct nlmsghdr`, and `struct inet_diag_req_v2` with the ports, addresses, interface and cookie of one socket."""
_HEAD: Final = struct.Struct("=4xH10xi")
"""The type of a reply, and the negative errno that follows the header if the reply is an error."""
_FOUND: Final = struct.Struct("=16x xB2x 48x 12xII")
"""Of `struct inet_diag_msg` behind its header: state, uid and inode."""
_DEFAULT_OVERFLOW_ID: Final = 65_534


def owner_of_peer(own: tuple[Any, ...], peer: tuple[Any, ...]) -> int | None:
    """Return the id of the user who made the socket at `peer` that is connected to `own`, or None if it is closed.

    The kernel answers from a hash table within the call, so this never waits. Raises OSError, also if the kernel has no
    such socket.
    """
    family = socket.AF_INET6 if ":" in peer[0] else socket.AF_INET
    request = _REQUEST.pack(
        *(_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST),
        *(family, socket.IPPROTO_TCP, _ALL_BITS),
        *(peer[1].to_bytes(2), own[1].to_bytes(2)),
        *(socket.inet_pton(family, peer[0]), socket.inet_pton(family, own[0])),
        *(_LOOPBACK_INDEX, _ALL_BITS, _ALL_BITS),
    )
    with nonblocking_socket(_AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(request)
        reply = kernel.recv(_FOUND.size)
    kind, error = _HEAD.unpack_from(reply)
    if kind != _SOCK_DIAG_BY_FAMILY:
        raise OSError(-error, os.strerror(-error))
    state, user, inode = _FOUND.unpack(reply)
    # A socket that its program has closed has no inode, and seems to be root's. If the socket is gone altogether, the
    # kernel returns whichever socket listens on its port.
    return int(user) if inode and state != _LISTEN else None


@cache
def id_of_unknown_users() -> int | None:
    """Return the id that Linux reports for all users whom this user namespace lacks, or None if it has all. Blocks."""
    with suppress(OSError):
        ranges = Path("/proc/self/uid_map").read_bytes().split()
        if sum(map(int, ranges[2::3])) == _ALL_BITS:
            return None
        return int(Path("/proc/sys/kernel/overflowuid").read_bytes())
    return _DEFAULT_OVERFLOW_ID
