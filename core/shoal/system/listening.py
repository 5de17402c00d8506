"""Binds listening sockets, even to an address not yet assigned, since DHCP and Wi-Fi may come up after the start."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import sys
from collections.abc import Sequence
from typing import Any, Final

from shoal.base.address import split_address

_FREE_BIND: Final = {socket.AF_INET: (socket.IPPROTO_IP, 15), socket.AF_INET6: (socket.IPPROTO_IPV6, 78)}
"""Linux's IP_FREEBIND and IPV6_FREEBIND, with which a socket may have an address that no interface has."""

_Place = tuple[socket.AddressFamily, Any]

_log: Final = logging.getLogger(__name__)


async def take_address(address: str) -> list[socket.socket]:
    """Sockets bound to `HOST:PORT`: one, or one for each address of a name. `[::]` is for IPv4 as well.

    Where the machine has none of the addresses yet, a warning says so, and whoever listens on the sockets is reached as
    soon as it has. Raises OSError, as for a port that is taken, and ValueError.
    """
    host, port = split_address(address)
    found = await asyncio.get_running_loop().getaddrinfo(
        host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    places = list(dict.fromkeys((each[0], each[4]) for each in found))
    taken = _take(places, missing=False)
    if not taken:
        taken = _take(places, missing=True)
        _log.warning("this machine has no address %s yet: port %d is answered as soon as it has", host, port)
    return taken


def _take(places: Sequence[_Place], *, missing: bool) -> list[socket.socket]:
    """Bind the addresses that the machine has or, with `missing`, all of them."""
    taken: list[socket.socket] = []
    try:
        for family, place in places:
            taken.append(socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
            taken[-1].setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                taken[-1].setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, place[0] != "::")
            if missing:
                taken[-1].setsockopt(*_FREE_BIND[family], 1)
            try:
                taken[-1].bind(place)
            except OSError as error:
                if error.errno != errno.EADDRNOTAVAIL or missing or sys.platform != "linux":
                    raise
                taken.pop().close()
    except BaseException:
        for each in taken:
            each.close()
        raise
    return taken
