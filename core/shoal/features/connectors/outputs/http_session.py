"""The HTTP requests of a target. They have no time limit of their own, because the output limits their silence."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Mapping
from typing import Any

import aiohttp
from aiohttp.connector import Connection
from yarl import URL

from shoal.base.portable.sockets import reset_at_close
from shoal.base.silence import PIECE_BYTES, moved, pieces
from shoal.base.transports import abort
from shoal.system.aiohttp_pairing import paired_session


class _Connector(aiohttp.TCPConnector):
    """Remembers the `transport` of the latest request."""

    transport: asyncio.Transport | None = None

    async def connect(self, *args: Any, **kwargs: Any) -> Connection:
        connection = await super().connect(*args, **kwargs)
        self.transport = connection.transport
        # aiohttp closes the connection of a failed request itself, so afterwards this would be too late.
        reset_at_close(self.transport and self.transport.get_extra_info("socket"))
        return connection


class HttpSession:
    """Makes one request at a time. What a failed one has not sent is discarded, so it cannot delay the next."""

    def __init__(self, tls: ssl.SSLContext | None, response_bytes: int, *, decompress: bool) -> None:
        self._response_bytes = response_bytes
        self._connector = _Connector(ssl=tls or True)
        self._session = paired_session(
            connector=self._connector, auto_decompress=decompress, timeout=aiohttp.ClientTimeout()
        )

    async def request(
        self, method: str, url: URL | str, headers: Mapping[str, str], body: bytes | None
    ) -> tuple[aiohttp.ClientResponse, bytes]:
        """Return the response, and its body up to `response_bytes`. Raises aiohttp.ClientError."""
        data: object = body
        if body is not None and len(body) > PIECE_BYTES:
            data, headers = pieces(body), {**headers, "Content-Length": str(len(body))}
        try:
            async with self._session.request(
                method, url, data=data, headers=headers, allow_redirects=False
            ) as response:
                moved()
                received = bytearray()
                while chunk := await response.content.read(self._response_bytes - len(received)):
                    moved()
                    received += chunk
        finally:
            # A transport that is merely closed still sends all of its buffer.
            if (transport := self._connector.transport) is not None and transport.is_closing():
                abort(transport)
        return response, bytes(received)

    async def close(self) -> None:
        """Close the connection."""
        await self._session.close()
