"""Combines appends that start in the same iteration of the event loop into shared requests.

Only an append's first attempt is shared. If that attempt fails or is slow, the append continues on its own, with the
same retries, deadline and errors as any other call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Final

from shoal.base import futures
from shoal.client import wire
from shoal.client.http_messages import Response
from shoal.client.node_selection import Endpoint
from shoal.client.problems import error_of
from shoal.client.retry import Effect
from shoal.client.selections import stream_path
from shoal.client.transport import Attempt, HttpTransport, Request
from shoal.errors import InvalidRequest, ShoalError, Timeout, Unavailable, rebuild
from shoal.types import JSON

APPENDS_PER_REQUEST: Final = 128
BYTES_PER_REQUEST: Final = 128 * 1024
"""The maximum total size of the append bodies that are combined into one request.

The value is below the node's request size limit, because the request also contains the stream ids.
"""
SHAREABLE_BYTES: Final = 16 * 1024
"""Appends above this size get a request of their own. Batching them gains little and delays other appends."""
MAX_CONCURRENT_APPENDS: Final = 1_024
"""The limit on concurrent appends that can be batched. Further appends wait, to avoid flooding the node."""
MAX_SHARED_REQUESTS: Final = 32
"""The limit on in-flight requests that combine several appends. Beyond it, each append is sent alone."""
REFUSED_MS: Final = 30_000
"""After a node refuses a request that combines several appends, each append is sent separately for this long.

Combining is then tried again, because the node may have been upgraded.
"""


class _Append:
    """An append that is waiting to be sent in a batch with other appends, or waiting for that batch's response."""

    __slots__ = ("began_ms", "body", "first", "late", "request", "skip_known", "stream_id")

    def __init__(self, stream_id: str, body: wire.Body, began_ms: int, *, skip_known: bool) -> None:
        self.stream_id = stream_id
        self.body = body
        self.skip_known = skip_known
        self.began_ms = began_ms
        self.first: asyncio.Future[Response | Attempt | None] = asyncio.Future()
        """The outcome of the request that carries this append together with other appends.

        It is a response, or an `Attempt` that failed or is overdue. None means that the caller must send this append
        separately.
        """
        self.late: asyncio.Future[Response] | None = None
        """Receives the shared request's response or error, if that request fails or is overdue."""
        self.request: _SharedRequest | None = None

    def alone(self) -> Request:
        """Return a request for only this append."""
        params = {"skip_known": "true"} if self.skip_known else {}
        path, body = stream_path(self.stream_id), self.body
        return Request("POST", path, Effect.KEYED, params, body.raw, body.content_type)

    def resume_caller(self, node: Endpoint) -> None:
        """Stop the caller's wait for the batched request, so that the caller can retry this append on its own.

        Does nothing if the caller is not waiting.
        """
        if not self.first.done():
            self.late = asyncio.Future()
            self.first.set_result(Attempt(node, self.late))

    def succeed(self, reply: Response) -> None:
        """Deliver the response."""
        if not self.first.done():
            self.first.set_result(reply)
        elif self.late is not None:
            futures.resolve(self.late, reply)

    def fail(self, node: Endpoint, error: Exception) -> None:
        """Report `error` from `node` as the result of this append's first attempt. The caller may retry."""
        self.resume_caller(node)
        if self.late is not None:
            futures.fail(self.late, error)


class SharedAppends:
    """Combines a client's concurrent appends into shared HTTP requests.

    An append never waits for a timer, or for the response to another append.
    """

    def __init__(self, transport: HttpTransport) -> None:
        self._transport = transport
        self._now_ms = transport.options.clock.monotonic_ms
        self._gathered: list[_Append] = []
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_APPENDS)
        self._in_flight: set[asyncio.Task[None]] = set()
        self._refused_ms: int | None = None

    async def send(self, stream_id: str, body: wire.Body, *, skip_known: bool) -> Response:
        """Send an append with retries, and return the response to it. Raises the errors of `HttpTransport.call`."""
        self._transport.require_home()
        append = _Append(stream_id, body, self._now_ms(), skip_known=skip_known)
        refused = self._refused_ms is not None and append.began_ms < self._refused_ms + REFUSED_MS
        if refused or len(body.raw) > SHAREABLE_BYTES or body.content_type != JSON:
            return await self._transport.call(append.alone())
        await (self._wait_for_slot() if self._slots.locked() else self._slots.acquire())
        try:
            await self._gather(append)
            first = await append.first
            if isinstance(first, Response):
                return first
            return await self._transport.resume(append.alone(), append.began_ms, first)
        finally:
            self._slots.release()
            if append.request is not None:
                append.request.leave(append)

    async def _wait_for_slot(self) -> None:
        timeout_ms = self._transport.options.timeout_ms
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await self._slots.acquire()
        except TimeoutError as error:
            raise Timeout(
                f"this append waited {timeout_ms} ms for earlier ones and was not sent; start fewer appends at once"
            ) from error

    async def _gather(self, append: _Append) -> None:
        """Add an append to the next batch request.

        The first caller yields to the event loop once, so that other appends can join. It then sends the batch.
        """
        self._gathered.append(append)
        if len(self._gathered) > 1:
            return
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            append.first.cancel()
            raise
        finally:
            gathered, self._gathered = self._gathered, []
            for group in _groups(gathered):
                self._start(group)

    def _start(self, group: list[_Append]) -> None:
        if len(group) == 1 or len(self._in_flight) >= MAX_SHARED_REQUESTS:
            for append in group:
                append.first.set_result(None)
            return
        task = _SharedRequest(self._transport, group, self._note_refusal).task
        self._in_flight.add(task)
        task.add_done_callback(self._in_flight.discard)

    def _note_refusal(self) -> None:
        self._refused_ms = self._now_ms()


def _groups(appends: list[_Append]) -> Iterator[list[_Append]]:
    """Split appends into groups that fit into a request, and leave out the cancelled ones."""
    group: list[_Append] = []
    size = 0
    for append in appends:
        if append.first.cancelled():
            continue
        if len(group) == APPENDS_PER_REQUEST or size + len(append.body.raw) > BYTES_PER_REQUEST:
            yield group
            group, size = [], 0
        group.append(append)
        size += len(append.body.raw)
    if group:
        yield group


class _SharedRequest:
    """One HTTP request that carries several appends. It is cancelled once no caller is waiting for it."""

    def __init__(
        self, transport: HttpTransport, appends: list[_Append], on_refusal: Callable[[], None]
    ) -> None:
        self._transport = transport
        self._appends = appends
        self._callers = len(appends)
        self._on_refusal = on_refusal
        self._node = transport.nodes.pick(transport.options.clock.monotonic_ms(), leader_first=True)
        for append in appends:
            append.request = self
        self.task = asyncio.create_task(self._run(), name="shared appends")

    def leave(self, append: _Append) -> None:
        """Record that the caller of `append` has stopped waiting. Cancel the request if no caller is left."""
        append.request = None  # breaks the reference cycle, so that the bodies are freed at once
        self._callers -= 1
        if not self._callers:
            self.task.cancel()

    async def _run(self) -> None:
        overdue = asyncio.get_running_loop().call_later(
            self._transport.options.attempt_ms / 1000, self._hedge
        )
        try:
            await self._send()
        except Exception as error:  # noqa: BLE001 - every caller receives the error
            self._fail(error)
        finally:
            overdue.cancel()
            for append in self._appends:
                append.first.cancel()  # If this task was cancelled, callers may still be waiting. Wake them.

    async def _send(self) -> None:
        appends, options = self._appends, self._transport.options
        body = wire.appends_body([(each.stream_id, each.body, each.skip_known) for each in appends])
        deadline_ms = min(each.began_ms for each in appends) + options.timeout_ms
        reply = await self._transport.send_once(
            self._node,
            Request("POST", "/appends", Effect.KEYED, body=body),
            max(1, deadline_ms - options.clock.monotonic_ms()),
        )
        for append, outcome in zip(appends, wire.outcomes(reply.body, len(appends)), strict=True):
            if outcome.problem:
                append.fail(self._node, error_of(500, bytes(outcome.problem)))
            else:
                append.succeed(Response(reply.status, reply.headers, bytes(outcome.appended)))

    def _hedge(self) -> None:
        """Let each append in this request also try a second node, because the first node is slow to respond."""
        if self._transport.has_several_nodes:
            for append in self._appends:
                append.resume_caller(self._node)

    def _fail(self, error: Exception) -> None:
        """Handle a failure of the whole request."""
        if isinstance(error, ShoalError) and not error.retryable and error.outcome == "not-applied":
            # The node refused the combined request, so resend each append separately. Perhaps only one append is
            # invalid, or the node runs an older release or has lower limits.
            if type(error) is not InvalidRequest:
                self._on_refusal()
            for append in self._appends:
                futures.resolve(append.first, None)
            error = Unavailable(f"the node refused a request with several appends: {error.detail}")
        for append in self._appends:
            append.fail(self._node, _copy(error))


def _copy(error: Exception) -> Exception:
    """Copy the error of a shared request, so that each caller can add its own outcome and event ids."""
    if not isinstance(error, ShoalError):
        return error
    copy = rebuild(error.code, error.detail, error.facts)
    copy.outcome, copy.__cause__ = error.outcome, error.__cause__
    return copy
