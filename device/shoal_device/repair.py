"""The repair port, on which the agent serves its API directly when the store is not working.

Normally the store receives the agent's API requests, and forwards them to the agent.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Final

from aiohttp import web

from shoal import config
from shoal.base.address import join_address, split_address
from shoal.errors import ConfigError, Forbidden, Unauthorized
from shoal.firmware.status import REPAIR_PORT, SystemStatus
from shoal.http.protocol import problems
from shoal.http.protocol.auth import Authenticator
from shoal.http.protocol.connections import Connections
from shoal.http.protocol.interruption import Watchdog
from shoal.http.tls import load_certificate
from shoal.security.served_files import ServedFiles
from shoal.security.tokens import TokenFile
from shoal.system.aiohttp_private import Handler
from shoal.system.listening import bind_address, close_listeners
from shoal_device.paths import BoardPaths

GRACE_S: Final = 60
"""The agent opens its fallback listener, the repair port, once the store has not been ready for this long."""


def port() -> int:
    """Return the number of the repair port."""
    return REPAIR_PORT


def public_reason(status: SystemStatus) -> str:
    """Return why the board needs repair. Anyone may read the text, so it quotes no logs or settings."""
    if status.data != "ok":
        why = f"its data partition is {'missing or damaged' if status.data == 'missing' else status.data}"
    elif "salvage" in status.services:
        why = "its store was damaged, and is being salvaged"
    elif "store" not in status.services:
        why = "its card has no usable settings from `shoal provision`"
    elif status.repair:
        why = "its store failed repeatedly"
    else:
        why = "its store does not become ready"
    return f"This board needs repair because {why}."


class RepairPort:
    """Serves the agent's API while the board needs repair, or its store stays unready.

    It uses the same host address, certificate and admin tokens as the store.
    """

    def __init__(self, paths: BoardPaths, api: Handler, report: Callable[[str], None]) -> None:
        self._paths = paths
        self._api = api
        self._report = report
        self._authenticator = Authenticator(TokenFile(paths.store), needs_tokens=True)
        self._watchdog = Watchdog(self._authenticator, asyncio.Event())
        self._ready_s: float | None = None
        """When the store was last seen ready, or else the time of the first `update`."""
        self._reason = ""
        self._listening: AsyncExitStack | None = None

    async def update(self, status: SystemStatus, now_s: float) -> None:
        """Start or stop listening, depending on the board's status. Raises OSError."""
        if status.store_ready or self._ready_s is None:
            self._ready_s = now_s
        self._reason = public_reason(status)
        if not status.repair and now_s - self._ready_s < GRACE_S:
            await self.close()
        elif self._listening is None:
            await self._open()

    async def close(self) -> None:
        """Stop listening, and end all connections."""
        listening, self._listening = self._listening, None
        if listening is not None:
            await listening.aclose()

    async def _open(self) -> None:
        settings = await asyncio.to_thread(self._store_settings)
        handler = self._handle
        tls = None
        try:
            tls = await asyncio.to_thread(self._certificate, settings)
        except ConfigError as error:
            # HTTPS is configured but unusable. Refuse requests, so that no token is accepted over plain HTTP.
            handler = self._refuse
            self._report(f"the repair port accepts no tokens: {error}")
        address = join_address(split_address(settings.listen)[0], port())
        connections = Connections(handler, limit=32, header_timeout_s=10)
        async with AsyncExitStack() as stack:
            stack.push_async_callback(connections.drain, 2)
            for each in await bind_address(address):
                server = await asyncio.get_running_loop().create_server(connections, sock=each, ssl=tls)
                stack.push_async_callback(close_listeners, server)
            self._listening = stack.pop_all()
        self._report(f"{self._reason} The agent listens at {'http' if tls is None else 'https'}://{address}")

    def _store_settings(self) -> config.Config:
        """Load the store's configuration, or fall back to default settings if it is missing or invalid.

        The fallback listens on all addresses, and uses the board's certificate if there is one.
        """
        try:
            return config.load({}, {}, self._paths.store_config.read_text("utf-8"))
        except (FileNotFoundError, ConfigError) as error:
            self._report(f"the repair port cannot use the store's settings: {error}")
        keys = self._paths.keys
        http = config.HttpConfig()
        # If both certificates exist, the one for HTTPS wins, because it comes last.
        for prefix in ("", "https-"):
            if (keys / f"{prefix}cert.pem").exists():
                http = config.HttpConfig(
                    tls_cert=keys / f"{prefix}cert.pem", tls_key=keys / f"{prefix}key.pem"
                )
        return config.Config(listen=f"0.0.0.0:{REPAIR_PORT}", http=http)

    def _certificate(self, settings: config.Config) -> ssl.SSLContext | None:
        http = settings.http
        keys = settings.tls_dir or self._paths.keys
        if http.tls == "cluster":
            return load_certificate(*ServedFiles(keys / "cert.pem", keys / "key.pem", keys).choose())
        if http.tls_cert is not None and http.tls_key is not None:
            return load_certificate(*ServedFiles(http.tls_cert, http.tls_key, keys).choose())
        return None

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        try:
            access = await self._authenticator.authorize("admin", request.headers.get("Authorization"))
            access.check_unlimited("this")
        except Forbidden as error:
            return problems.respond(error)
        except (Unauthorized, ConfigError):
            # ConfigError: the token file is damaged, and that has already been logged.
            return await self._refuse(request)
        self._watchdog.admit(access)
        return await self._api(request)

    async def _refuse(self, request: web.BaseRequest) -> web.StreamResponse:  # noqa: ARG002 - aiohttp passes it
        return problems.respond(Unauthorized(self._reason))
