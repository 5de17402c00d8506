"""Limits the number of connections and the time that clients may take, and rejects invalid HTTP.

aiohttp only has a timeout for idle connections. This module adds two rules (`bodies` has the timeout for bodies):

- A request's head (request line and headers) must fit `_HEAD_BYTES` and arrive within the header timeout. The timeout
  starts at the head's first byte, or on connect for the first request.
- A client must keep reading its response, unless the response is live (server-sent events).

For speed, a connection handles successive requests in one task, and offers each to a `Shortcut` first.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

from aiohttp import StreamReader, web

from shoal import errors
from shoal.base.portable.sockets import limit_unsent_bytes, tcp_counts
from shoal.base.timeouts import LOWEST_BYTES_PER_S
from shoal.base.transports import abort
from shoal.http.protocol import event_source, local_users, problems
from shoal.system.aiohttp_private import Handler, RawRequestMessage, RequestLoop

_LINGER_S: Final = 1.0
_STALL_S: Final = 30.0
_SKIP_PAUSE_S: Final = 0.0005
"""The time between two reads of refused bodies, on all connections together, so that other requests get their turn."""
_HEAD_BYTES: Final = 64 * 1024
_WAITING_REFUSALS: Final = 32
"""How many connections beyond the limit may stay open for `_LINGER_S`, until their request shows who sent it."""
_LIVE_BUFFER_BYTES: Final = 16 * 1024
"""A streaming response, such as a live tail, pauses when this many bytes are waiting to be sent.

asyncio's default is 64 KiB, or 512 KiB with TLS.
"""
_LIVE_UNSENT_BYTES: Final = 256 * 1024
"""Caps the kernel's send queue for a live response. Otherwise the queue could hold megabytes per stalled client."""
_SETTINGS: Final[dict[str, Any]] = {
    "access_log": None,
    "keepalive_timeout": 75.0,
    "lingering_time": _LINGER_S,
    "max_line_size": 16 * 1024,
    "max_field_size": 8 * 1024,
    "max_headers": 100,
    "auto_decompress": False,
    "read_bufsize": 32 * 1024,  # a body that waits for memory buffers twice this, and one read of the socket
}

Shortcut = Callable[[RawRequestMessage, StreamReader], Awaitable[bytes | Handler]]
"""Handles a complete request without aiohttp's objects for requests and responses, which are slow to build.

It returns the encoded response, or else the handler that must create the response.
"""

_log = logging.getLogger(__name__)


class Connections(web.Server):
    """aiohttp's server with a connection limit. Connections beyond the limit get a 503 response and are closed.

    `served` is called after each request, with the larger of two byte counts: the bytes received in the request body,
    and the bytes sent so far.
    """

    def __init__(
        self,
        handler: Handler,
        *,
        limit: int,
        header_timeout_s: float,
        stall_s: float = _STALL_S,
        served: Callable[[int], None] = lambda _size: None,
        shortcut: Shortcut | None = None,
    ) -> None:
        super().__init__(partial(self._respond, handler), **_SETTINGS)
        self._shortcut = shortcut
        self.served = served
        self.limit = limit
        self.header_timeout_s = header_timeout_s
        self.stall_s = stall_s
        self.open = 0
        self.refusals: set[_Refusal] = set()
        self.skipping = 0
        """How many connections are dropping a refused body."""
        self._in_flight = 0
        # This is None until `drain` begins. From then on, each response closes its connection.
        self._drained: asyncio.Event | None = None

    async def drain(self, timeout_s: float) -> None:
        """Close idle connections, wait for the requests in progress, then close all connections.

        aiohttp's own shutdown would discard bodies that are still arriving.
        """
        self._drained = asyncio.Event()
        for connection in self.connections:
            if isinstance(connection, Connection) and connection.idle:
                connection.force_close()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._in_flight:
                    self._drained.clear()
                    await self._drained.wait()
        for refusal in [*self.refusals]:
            refusal.respond()
        await self.shutdown(_LINGER_S)

    async def try_shortcut(
        self, connection: Connection, message: RawRequestMessage, body: StreamReader
    ) -> Handler | None:
        """Try the fast path for a request. Returns None if it sent the response, or else the handler to call."""
        if self._shortcut is None:
            return self.request_handler
        self._in_flight += 1
        try:
            result = await self._shortcut(message, body)
        finally:
            self._finished()
        if not isinstance(result, bytes):
            return partial(self._respond, result)
        connection.send(result, close=self._drained is not None)
        return None

    async def _respond(self, handler: Handler, request: web.BaseRequest) -> web.StreamResponse:
        connection = request.protocol
        if not isinstance(connection, Connection):
            raise TypeError("the connection was not created by this server")
        self._in_flight += 1
        try:
            response = await handler(request)
            connection.responded(request, response)
            if self._drained is not None:
                response.force_close()
            return response
        finally:
            self.served(max(request.content.total_bytes, request.writer.output_size))
            self._finished()

    def _finished(self) -> None:
        self._in_flight -= 1
        if self._drained is not None and not self._in_flight:
            self._drained.set()

    def __call__(self) -> web.RequestHandler:
        """Create the asyncio protocol for a new connection."""
        return Connection(self)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        self.open += 1
        super().connection_made(handler, transport)

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        self.open -= 1
        super().connection_lost(handler, exc)


class Connection(RequestLoop):
    """A connection that times out if the client sends its headers too slowly, or stops reading the response.

    Data that arrives while no request is awaiting a response is treated as the start of the next request.
    """

    __slots__ = (
        "_cancellable_task",
        "_has_ended",
        "_head_bytes",
        "_head_since",
        "_head_timer",
        "_live",
        "_plain",
        "_responses",
        "_server",
        "_skipped",
        "_stall_timer",
        "_writable",
    )

    def __init__(self, server: Connections) -> None:
        super().__init__(server, **_SETTINGS)
        self._server = server
        # The base class counts `heads_received`. A request is in progress while this count is lower.
        self._responses = 0
        self._live = False
        # This is when the wait for the current head began, or 0 while none is awaited.
        self._head_since = 0.0
        self._head_bytes = 0
        self._head_timer: asyncio.TimerHandle | None = None
        # This timer runs while the send buffer is full, except in a live response. It aborts the connection if the
        # client has not kept reading within `stall_s`.
        self._stall_timer: asyncio.TimerHandle | None = None
        self._cancellable_task: asyncio.Task[Any] | None = None
        self._writable: asyncio.Event | None = None
        # This is the refused body that `skip` is dropping, if any.
        self._skipped: StreamReader | None = None
        # This is the transport if it has no TLS. Unlike one with TLS, it waits forever to send its last bytes when it
        # is closed, so the stall timer must be able to abort it. By then aiohttp has set `self.transport` to None.
        self._plain: asyncio.Transport | None = None
        # This is true once no further request will be served. The stall timer then runs until the connection is lost.
        self._has_ended = False

    async def start(self) -> None:
        """Serve the connection's requests. Afterwards, a client that does not read the rest must not keep it open."""
        # Every request of the connection is served in this task, or in one that inherits its context.
        local_users.CLIENT.set(local_users.Client(self.sockname, self.peername))
        try:
            await super().start()
        finally:
            self._has_ended = True
            if self._plain is not None and self._stall_timer is None and self._unsent():
                self._watch_stall()

    @property
    def idle(self) -> bool:
        """Whether no request is in progress."""
        return self.heads_received == self._responses

    @property
    def is_scarce(self) -> bool:
        """Whether more than half of the connections that the server allows are open."""
        return 2 * self._server.open > self._server.limit

    def served(self, size: int) -> None:
        """Report a response of `size` bytes that a WebSocket has carried, as that to a request is reported."""
        self._server.served(size)

    def responded(self, request: web.BaseRequest, response: web.StreamResponse) -> None:
        """Record that a request was handled.

        If the request body was not read, close the connection after responding.
        """
        self._cancellable_task = None
        if self._live:
            self.set_live(live=False)
        # While its body is incomplete, the request stays in progress, so the rest is not taken for the next head.
        if request.content.is_eof():
            self._responses += 1
        else:
            response.force_close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept the connection, or refuse it if the connection limit is reached.

        The limit cannot be checked earlier, in the protocol factory `Connections.__call__`. asyncio may call the
        factory many times before the first of those connections is counted as open.
        """
        if self._server.open >= self._server.limit:
            # The new object takes over the transport.
            _Refusal(self._server, transport)
            return
        super().connection_made(transport)
        self._plain = None if transport.get_extra_info("sslcontext") else self.transport
        self._await_head()

    def data_received(self, data: bytes) -> None:
        # A request is in progress, so this is its body or a pipelined request.
        if self.heads_received != self._responses:
            super().data_received(data)
            # aiohttp calls this method with no data while the body is being read, which must not read it again.
            if self._skipped is not None and data:
                self._drop_received(self._skipped)
            return
        # No request is in progress, so the data belongs to the next head. If parsing it completes that head,
        # `heads_received` rises and the wait ends. Otherwise the bytes count towards the head's limit.
        if self._head_bytes > _HEAD_BYTES:
            self.force_close()
            return
        super().data_received(data)
        if self.heads_received != self._responses:
            self._head_since = 0.0
            self._head_bytes = 0
            return
        self._head_bytes += len(data)
        if data and not self._head_since:
            self._await_head()

    async def try_shortcut(self, message: RawRequestMessage, body: StreamReader) -> Handler | None:
        handler = await self._server.try_shortcut(self, message, body)
        if handler is None and self.writing_paused:
            await self.writable()
        return handler

    def send(self, response: bytes, *, close: bool) -> None:
        """Send an encoded response, unless the client has disconnected."""
        self._responses += 1
        if close:
            # The header goes right after the status line.
            response = response.replace(b"\r\n", b"\r\nConnection: close\r\n", 1)
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(response)
        if close:
            self.force_close()

    def connection_lost(self, exc: BaseException | None) -> None:
        self._plain = None
        for timer in (self._head_timer, self._stall_timer):
            if timer is not None:
                timer.cancel()
        if self._writable is not None:
            self._writable.set()
        if self._cancellable_task is not None:
            self._cancellable_task.cancel()
        super().connection_lost(exc)

    def cancel_if_lost(self) -> None:
        """Arrange for the calling task to be cancelled if the client disconnects before the response is sent.

        Use this only if the node writes nothing for the request. Raises ConnectionResetError if the client has left.
        """
        if self.transport is None:
            raise ConnectionResetError("the client disconnected before the response was sent")
        self._cancellable_task = asyncio.current_task()

    async def writable(self) -> None:
        """Wait until the socket accepts more data. Unlike aiohttp's `drain`, this is safe to cancel and call again.

        Raises ConnectionResetError if the client has disconnected.
        """
        while self.writing_paused and self.transport is not None:
            self._writable = asyncio.Event()
            await self._writable.wait()
        if self.transport is None:
            raise ConnectionResetError("the client disconnected before the end of its response")

    async def skip(self, body: StreamReader, max_bytes: int) -> None:
        """Drop the rest of a refused body as it arrives, because many clients read a response only after sending.

        Gives up if the client pauses, or has sent more than `max_bytes`.
        """
        self._skipped = body
        # This is the body's size at the previous pass. If it has not grown since, the client has paused.
        received = -1
        self._server.skipping += 1
        try:
            while (
                not body.is_eof() and received < body.total_bytes <= max_bytes and self.transport is not None
            ):
                received = body.total_bytes
                _drop_buffered(body)
                with suppress(TimeoutError):
                    async with asyncio.timeout(_LINGER_S):
                        await body.wait_eof()
        finally:
            self._skipped = None
            self._server.skipping -= 1

    def _drop_received(self, body: StreamReader) -> None:
        _drop_buffered(body)
        if self.transport is not None and not body.is_eof():
            self.transport.pause_reading()
            self.loop.call_later(_SKIP_PAUSE_S * self._server.skipping, self._continue_skipping)

    def _continue_skipping(self) -> None:
        if self.transport is not None and not self.transport.is_closing():
            self.transport.resume_reading()

    def pause_writing(self) -> None:
        super().pause_writing()
        if not self._live:
            self._watch_stall()

    def resume_writing(self) -> None:
        super().resume_writing()
        if self._writable is not None:
            self._writable.set()
        if self._stall_timer is not None and not self._has_ended:
            self._stall_timer.cancel()
            self._stall_timer = None

    def set_live(self, *, live: bool = True) -> None:
        """Disable the timeout for stalled clients during a live response. `live=False` enables it again."""
        self._live = live
        if live and self.transport is not None:
            self.transport.set_write_buffer_limits(_LIVE_BUFFER_BYTES)
            limit_unsent(self.transport)
        if not live and self.writing_paused and self._stall_timer is None:
            self._watch_stall()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond with a problem document if a request is not valid HTTP, or if its handler crashed."""
        if isinstance(exc, ConnectionError):
            # Drop the traceback: its reference cycle would keep the unsent body in memory until a GC run.
            raise exc.with_traceback(None)
        if request.writer.output_size > 0:
            raise ConnectionResetError("the response is truncated")
        error: errors.ShoalError = errors.InvalidRequest(f"the request is not valid HTTP: {message}")
        if status >= 500:
            _log.error("a request failed", exc_info=exc)
            error = problems.bug("not-applied" if request.method in {"GET", "HEAD"} else "unknown")
        response = problems.respond(error)
        response.force_close()
        return response

    def _await_head(self) -> None:
        self._head_since = self.loop.time()
        if self._head_timer is None:
            self._head_timer = self.loop.call_later(self._server.header_timeout_s, self._check_head)

    def _check_head(self) -> None:
        """Close the connection if the request headers have not arrived in time.

        To save work, all requests on a connection share one timer.
        """
        self._head_timer = None
        if not self._head_since:
            return
        left = self._head_since + self._server.header_timeout_s - self.loop.time()
        if left > 0:
            self._head_timer = self.loop.call_later(left, self._check_head)
        else:
            self.force_close()

    def _unsent(self) -> int:
        transport = self._plain or self.transport
        return 0 if transport is None else transport.get_write_buffer_size()

    def _taken(self) -> int:
        """Return how many bytes the client has acknowledged, or 0 if the system does not say."""
        transport = self._plain or self.transport
        counts = tcp_counts(transport and transport.get_extra_info("socket"))
        return 0 if counts is None else counts.taken

    def _watch_stall(self) -> None:
        self._stall_timer = self.loop.call_later(
            self._server.stall_s, self._check_stall, self._unsent(), self._taken()
        )

    def _check_stall(self, unsent: int, taken: int) -> None:
        transport = self._plain or self.transport
        # On a slow link, the kernel's queue takes minutes to make room for more.
        keeps_up = self._taken() - taken >= LOWEST_BYTES_PER_S * self._server.stall_s
        if transport is not None and self._unsent() >= unsent and not keeps_up:
            abort(transport)
        else:
            self._watch_stall()


def _drop_buffered(body: StreamReader) -> None:
    """Empty a body's buffer. Each read lets the parser continue, which may fill the buffer again."""
    while body.exception() is None and body.read_nowait():
        pass


def limit_unsent(transport: asyncio.Transport, max_bytes: int = _LIVE_UNSENT_BYTES) -> None:
    """Limit the unsent bytes in the kernel's queue. Bytes in flight are not limited, so throughput is unaffected."""
    limit_unsent_bytes(transport.get_extra_info("socket"), max_bytes)


class _Refusal(asyncio.Protocol):
    """Ends a connection beyond the limit with 503. An `EventSource` gets no response, so that it tries again."""

    def __init__(self, server: Connections, transport: asyncio.BaseTransport) -> None:
        self._server = server
        # uvloop's transport implements WriteTransport without subclassing it.
        self._transport = cast("asyncio.WriteTransport", transport)
        self._timer = asyncio.get_running_loop().call_later(_LINGER_S, self.respond)
        transport.set_protocol(self)
        server.refusals.add(self)
        if len(server.refusals) > _WAITING_REFUSALS:
            self.respond()

    def data_received(self, data: bytes) -> None:
        lines = (line.partition(":") for line in data[:_HEAD_BYTES].decode("latin-1").split("\r\n"))
        # A browser's `EventSource` gives up for good at any status but 200, but reconnects after a closed connection.
        if event_source.may_have_sent({name.lower(): value.strip() for name, _, value in lines}):
            self._close()
        else:
            self.respond()

    def connection_lost(self, _exc: BaseException | None) -> None:
        self._close()

    def respond(self) -> None:
        """Send 503 without waiting any longer for the request."""
        limit = self._server.limit
        error = errors.Unavailable(f"{limit} connections are open, the most that http.max_connections allows")
        body = problems.encode(error)
        head = (
            f"HTTP/1.1 503 Service Unavailable\r\nContent-Type: {problems.PROBLEM_TYPE}\r\n"
            f"Content-Length: {len(body)}\r\nRetry-After: {problems.RETRY_AFTER_S}\r\nConnection: close\r\n\r\n"
        )
        self._transport.write(head.encode() + body)
        self._close()

    def _close(self) -> None:
        if self in self._server.refusals:
            self._server.refusals.remove(self)
            self._timer.cancel()
            self._transport.set_protocol(asyncio.Protocol())
            self._transport.close()
