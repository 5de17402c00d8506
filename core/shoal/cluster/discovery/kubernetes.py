"""Discovery in Kubernetes, where the DNS has one address for each pod of a headless service."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import Any, Final

from shoal.base.address import join_address
from shoal.base.clock import Clock

ADDRESSES_MAX: Final = 64

Resolve = Callable[[str, int], Awaitable[list[tuple[Any, ...]]]]


async def resolve_by_loop(host: str, port: int) -> list[tuple[Any, ...]]:
    """Resolve `host` with the system's resolver, on a worker thread. Raises OSError."""
    loop = asyncio.get_running_loop()
    return list(await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM))


class K8s:
    """Finds peers by polling the DNS. Results are kept for `expire_ms`, so a brief DNS outage loses no peers."""

    name = "k8s"

    def __init__(
        self, service: str, port: int, clock: Clock, expire_ms: int, resolve: Resolve = resolve_by_loop
    ) -> None:
        self._service = service
        self._port = port
        self._clock = clock
        self._expire_ms = expire_ms
        self._resolve = resolve
        self._found: list[str] = []
        self._found_ms = 0

    def addresses(self) -> list[str]:
        """The addresses of the pods, including this node's own."""
        return list(self._found) if self._clock.monotonic_ms() - self._found_ms <= self._expire_ms else []

    async def poll(self) -> str:
        """Query the DNS. Returns a description of the problem, if there is one."""
        try:
            records = await self._resolve(self._service, self._port)
        except (OSError, UnicodeError) as error:
            return f"the DNS has no address of {self._service}: {error}"
        hosts = dict.fromkeys(str(record[4][0]) for record in records)
        self._found = [join_address(host, self._port) for host in hosts][:ADDRESSES_MAX]
        self._found_ms = self._clock.monotonic_ms()
        return ""

    async def close(self) -> None:
        """Do nothing, because no connection stays open between DNS polls."""
