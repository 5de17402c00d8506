"""Looks up host names, even while the interpreter is exiting."""

from __future__ import annotations

import asyncio
import socket
from functools import partial

from aiohttp import ThreadedResolver
from aiohttp.abc import ResolveResult

from shoal.system.own_threads import run_in_thread

_NUMERIC = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV


class Resolver(ThreadedResolver):
    """Falls back to a thread of its own, because Python's thread pools refuse work once the main thread ends."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        try:
            return await super().resolve(host, port, family)
        except RuntimeError:
            return await run_in_thread(asyncio.get_running_loop(), partial(_look_up, host, port, family))


def _look_up(host: str, port: int, family: socket.AddressFamily) -> list[ResolveResult]:
    found = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG)
    return [
        ResolveResult(
            hostname=host,
            host=socket.getnameinfo(address, _NUMERIC)[0],  # keeps the scope of IPv6
            port=port,
            family=kind,
            proto=protocol,
            flags=socket.AI_NUMERICHOST | socket.AI_NUMERICSERV,
        )
        for kind, _, protocol, _, address in found
    ]
