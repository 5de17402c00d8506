"""Binds and closes listening sockets. Their IP address may not be assigned yet, while DHCP or Wi-Fi is starting."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, Protocol

from shoal.base.address import split_address
from shoal.base.portable.machine import IS_LINUX
from shoal.base.portable.sockets import allow_rebinding, nonblocking_socket

_FREE_BIND: Final = {socket.AF_INET: (socket.IPPROTO_IP, 15), socket.AF_INET6: (socket.IPPROTO_IPV6, 78)}
"""Linux's IP_FREEBIND and IPV6_FREEBIND options, which allow binding to an address that is not assigned."""

_Endpoint = tuple[socket.AddressFamily, Any]

_log: Final = logging.getLogger(__name__)


class Listener(Protocol):
    """Accepts connections, as an `asyncio.Server` does."""

    @property
    def sockets(self) -> Sequence[socket.socket]: ...
    def get_loop(self) -> asyncio.AbstractEventLoop: ...
    async def start_serving(self) -> None: ...
    def close(self) -> None: ...


async def bind_address(address: str) -> list[socket.socket]:
    """Return sockets bound to `HOST:PORT`, one for each IP address that HOST resolves to. `[::]` also accepts IPv4.

    If the machine has none of the addresses yet, a warning is logged, and the sockets become reachable once an address
    is assigned. Raises OSError, for example if the port is in use, and ValueError.
    """
    host, port = split_address(address)
    found = await asyncio.get_running_loop().getaddrinfo(
        host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
    )
    # Keep the family and the socket address of each result, without duplicates.
    endpoints = list(dict.fromkeys((each[0], each[4]) for each in found))
    bound = _bind(endpoints, missing=False)
    if not bound:
        bound = _bind(endpoints, missing=True)
        _log.warning(
            "this machine has no address %s yet: port %d becomes reachable once it is assigned", host, port
        )
    return bound


async def close_listeners(*listeners: Listener) -> None:
    """Close `listeners`, once every connection that they have accepted has reached its protocol.

    asyncio needs two turns of the loop to hand over a connection, and leaves it open and unanswered if the listener
    closes meanwhile. So this stops accepting first.
    """
    try:
        for listener in listeners:
            for each in listener.sockets:
                with suppress(NotImplementedError):  # the loop of Windows has no readers
                    listener.get_loop().remove_reader(each.fileno())
        for _ in range(2):
            await asyncio.sleep(0)
    finally:
        for listener in listeners:
            listener.close()


def _bind(endpoints: Sequence[_Endpoint], *, missing: bool) -> list[socket.socket]:
    """Bind a socket to each endpoint.

    `missing` decides what happens with an IP address that this machine does not have. If true, the address is bound
    anyway. If false, it is skipped.
    """
    bound: list[socket.socket] = []
    try:
        for family, endpoint in endpoints:
            bound.append(nonblocking_socket(family, socket.SOCK_STREAM))
            allow_rebinding(bound[-1])
            if family == socket.AF_INET6:
                bound[-1].setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, endpoint[0] != "::")
            if missing:
                bound[-1].setsockopt(*_FREE_BIND[family], 1)
            try:
                bound[-1].bind(endpoint)
            except OSError as error:
                if error.errno != errno.EADDRNOTAVAIL or missing or not IS_LINUX:
                    raise
                bound.pop().close()
    except BaseException:
        for each in bound:
            each.close()
        raise
    return bound
