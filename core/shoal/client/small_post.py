"""Sends a small POST request without the cost of aiohttp's request and response objects.

aiohttp still opens and pools the connections, verifies certificates and parses the response.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from math import inf
from typing import TYPE_CHECKING

import aiohttp
from aiohttp.http import HttpProcessingError
from yarl import URL

if TYPE_CHECKING:
    import ssl

    from shoal.client.http_request import Outgoing, Sending


class SmallPosts:
    """Sends POST requests to the node at `url`. Each request has `headers`."""

    def __init__(
        self,
        connector: aiohttp.BaseConnector,
        url: str,
        headers: Mapping[str, str],
        tls: ssl.SSLContext | bool,  # noqa: FBT001 - aiohttp's value for the default context is True
        connect_ms: int,
    ) -> None:
        target = URL(url, encoded=True)
        self._connector = connector
        self._timeout = aiohttp.ClientTimeout(sock_connect=connect_ms / 1000, ceil_threshold=inf)
        # This request is never sent. It tells the connector where to connect, and supplies headers such as Host.
        self._template = aiohttp.ClientRequest(
            "GET", target, headers=headers, ssl=tls, loop=asyncio.get_running_loop()
        )
        self._prefix = target.raw_path.rstrip("/")
        self._headers = "".join(f"{name}: {value}\r\n" for name, value in self._template.headers.items())

    async def send(
        self, outgoing: Outgoing, headers: str, sending: Sending
    ) -> tuple[int, Mapping[str, str], bytes]:
        """Return the status, headers and body of the response. Raises the errors of aiohttp's client.

        `headers` has further header lines. The caller ensures that no other text contains a line break.
        """
        body = outgoing.body or b""
        request = (
            f"POST {self._prefix}{outgoing.path} HTTP/1.1\r\n{self._headers}{headers}"
            f"Content-Type: {outgoing.content_type}\r\nContent-Length: {len(body)}\r\n\r\n"
        ).encode() + body
        while True:
            try:
                connection = await self._connector.connect(self._template, [], self._timeout)
            except TimeoutError as error:
                raise aiohttp.ConnectionTimeoutError("the connection timed out") from error
            protocol = connection.protocol
            if protocol is None or len(protocol) == 0:
                break
            connection.close()  # A response arrived while the connection was idle, such as a proxy's 408.
        try:
            if protocol is None or protocol.transport is None or protocol.transport.is_closing():
                raise aiohttp.ServerDisconnectedError
            protocol.set_response_params(read_until_eof=True)
            sending.connected = True
            protocol.transport.write(request)
            message, payload = await protocol.read()
            while message.code < 200:  # Skip interim responses, such as 103 Early Hints.
                message, payload = await protocol.read()
            body = await payload.read()
        except BaseException as error:
            connection.close()  # Otherwise the next request could receive the response to this one.
            if isinstance(error, HttpProcessingError):
                raise aiohttp.ClientPayloadError(f"the response is not HTTP: {error.message!r}") from error
            raise
        connection.release()
        return message.code, message.headers, body
