"""Sends small POST requests without the cost of aiohttp's request and response objects.

aiohttp still opens the connections, verifies certificates and parses the responses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from math import inf
from typing import TYPE_CHECKING, Final

import aiohttp
from yarl import URL

from shoal.client.http_messages import HISTORY, HttpRequest, Response
from shoal.system.aiohttp_private import HttpProcessingError, RawResponseMessage, ResponseProtocol

if TYPE_CHECKING:
    import ssl

    from aiohttp.connector import Connection

IDLE_S: Final = 15.0
"""An idle connection is closed after this time, as in aiohttp's pool, because a router may have forgotten it."""


class PostPool:
    """A pool of connections for small POST requests to the node at `url`. They close when `connector` is closed."""

    def __init__(
        self,
        connector: aiohttp.BaseConnector,
        url: str,
        headers: Mapping[str, str],
        *,
        tls: ssl.SSLContext | bool,
    ) -> None:
        target = URL(url, encoded=True)
        self._connector = connector
        # This request is never sent. It tells aiohttp's connection pool where to connect, and supplies headers such as
        # Host.
        self._template = aiohttp.ClientRequest(
            "GET", target, headers=headers, ssl=tls, loop=asyncio.get_running_loop()
        )
        self._prefix = target.raw_path.rstrip("/")
        self._headers = "".join(f"{name}: {value}\r\n" for name, value in self._template.headers.items())
        self._idle: list[PostConnection] = []

    def send_if_idle(self, outgoing: HttpRequest) -> PostConnection | None:
        """Send the request on an idle connection, and return that connection. Return None if there is none."""
        while self._idle:
            connection = self._idle.pop()
            if connection.send(self._encode(outgoing)):
                return connection
        return None

    async def connect_and_send(self, outgoing: HttpRequest, connect_ms: int) -> PostConnection:
        """Send the request on a connection from aiohttp's connector.

        If an aiohttp error is raised, nothing was sent.
        """
        timeout = aiohttp.ClientTimeout(sock_connect=connect_ms / 1000, ceil_threshold=inf)
        try:
            opened = await self._connector.connect(self._template, [], timeout)
        except TimeoutError as error:
            raise aiohttp.ConnectionTimeoutError("the connection timed out") from error
        if opened.protocol is not None and not opened.closed and not opened.protocol.should_close:
            connection = PostConnection(opened, self._idle)
            if connection.send(self._encode(outgoing)):
                return connection
        opened.close()
        raise aiohttp.ServerDisconnectedError

    def _encode(self, outgoing: HttpRequest) -> bytes:
        body = outgoing.body or b""
        history = f"{HISTORY}: {outgoing.history}\r\n" if outgoing.history else ""
        return (
            f"POST {self._prefix}{outgoing.path} HTTP/1.1\r\n{self._headers}{history}"
            f"Content-Type: {outgoing.content_type}\r\nContent-Length: {len(body)}\r\n\r\n"
        ).encode() + body


class PostConnection(ResponseProtocol):
    """A connection that carries one request at a time. After `send`, the sender must call `release` once."""

    def __init__(self, opened: Connection, idle: list[PostConnection]) -> None:
        super().__init__()
        self.outcome: Response | Exception | None = None
        """The complete response or the failure, or None while the request is in flight."""
        self._opened, self._handler, self._idle = opened, opened.protocol, idle
        self._response: tuple[RawResponseMessage, aiohttp.StreamReader] | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = self._due_at = inf
        self.transport = opened.transport
        if self.transport is not None:
            self.transport.set_protocol(self)

    def send(self, request: bytes) -> bool:
        """Write the request. Return False, without writing, if the connection is closed or was idle for too long."""
        if self.transport is None or self.transport.is_closing() or self.loop.time() >= self._due_at:
            self._abort()
            return False
        self.outcome = self._response = None
        self.transport.write(request)
        return True

    def wait(self, timeout_s: float | None) -> asyncio.Future[None]:
        """Return a future that completes once `outcome` is set or `timeout_s` has passed. Safe to call repeatedly."""
        self._waiter = self.loop.create_future()
        if self.outcome is None:
            self._set_timer(inf if timeout_s is None else timeout_s)
        else:
            self._wake()
        return self._waiter

    def release(self) -> None:
        """Return the connection to the idle pool.

        If the response is incomplete, close the connection instead, so that the next request cannot receive the rest.
        """
        self._waiter = None
        if self.outcome is None or self.transport is None:
            self._abort()
        else:
            self.outcome = self._response = None
            self._idle.append(self)
            self._set_timer(IDLE_S)

    def data_received(self, data: bytes) -> None:
        """Parse a part of the response. Data that answers no request, such as a proxy's 408, closes the connection."""
        if self._waiter is None or self.outcome is not None:
            self._abort()
            return
        try:
            messages, upgraded, _ = self.responses.feed_data(data)
        except HttpProcessingError as error:
            self._fail(aiohttp.ClientPayloadError(f"the response is not valid HTTP: {error.message!r}"))
            return
        for message in messages:
            if self._response is not None or upgraded:
                self._abort()
            elif message[0].code >= 200:  # skips interim responses, such as 103 Early Hints
                self._response = message
        self._finish_if_complete()

    def connection_lost(self, exc: BaseException | None) -> None:
        """Fail the request in flight, unless its response is of the kind that ends when the connection closes."""
        self.transport = None
        if self.outcome is None and self._response is not None and exc is None:
            try:
                self.responses.feed_eof()
            except HttpProcessingError:
                exc = aiohttp.ClientPayloadError("the response is incomplete")
            else:
                self._finish_if_complete()
        self._fail(
            exc if isinstance(exc, OSError | aiohttp.ClientError) else aiohttp.ServerDisconnectedError()
        )
        if self._timer is not None:
            self._timer.cancel()
        if self in self._idle:
            self._idle.remove(self)
        if self._handler is not None:
            # aiohttp's connection pool waits for this call when it shuts down.
            self._handler.connection_lost(None)
        self._opened.close()

    def _finish_if_complete(self) -> None:
        if self._response is None:
            return
        message, body = self._response
        if (error := body.exception()) is not None:
            self._fail(aiohttp.ClientPayloadError(f"the response cannot be decoded: {error}"))
        elif body.is_eof():
            self.outcome = Response(message.code, message.headers, body.read_nowait())
            self._wake()
            if message.should_close:
                self._abort()

    def _fail(self, error: Exception) -> None:
        self.outcome = self.outcome or error
        self._wake()
        self._abort()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def _abort(self) -> None:
        transport, self.transport = self.transport, None
        if transport is not None:
            transport.abort()  # `close` would first flush the send buffer, which never ends if the node hangs

    def _set_timer(self, delay_s: float) -> None:
        """Run `_on_timer` within `delay_s`. Timers are costly, so reuse the current one if it fires sooner."""
        self._due_at = self.loop.time() + delay_s
        if self._due_at < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = self._due_at
            self._timer = self.loop.call_at(self._due_at, self._on_timer)

    def _on_timer(self) -> None:
        early, self._timer_at = self._timer_at < self._due_at, inf
        if early:
            self._set_timer(self._due_at - self.loop.time())
        elif self._waiter is None:
            self._abort()
        else:
            self._wake()
