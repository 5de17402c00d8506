"""Sends calls to the nodes of a store, and tracks the leader and the highest event position seen so far.

A *call* is one `Request` with all its retries. An *attempt* sends it to one node, and a *round* is as many attempts as
there are nodes. To *hedge* is to start another attempt while a silent one is still in flight. A call takes these steps:

1. `_outgoing` builds the HTTP request. With several nodes, a read names `seen_position`, so that a lagging node catches
   up before it responds.
2. `resume` waits for one of the `MAX_CONCURRENT_CALLS` slots.
3. `_Attempts` picks nodes, hedges and pauses, until an attempt succeeds or no further one is allowed.
4. `_send` makes each attempt, and records the leader, the position and the history id of the response.

An append may make its first attempt on a *channel*, which is a WebSocket, and enter at `resume` if that fails or is
slow.

A restore gives the store a new history id, and a node refuses a request that names another one with OtherHistory. That
error reaches the caller if the request relies on earlier positions or leases, or belongs to a *span*: a series of
calls, such as a paged read, that must all see one history. Any other request is repeated in the new history.
"""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

import msgspec

from shoal.base import timeouts
from shoal.base.clock import Clock
from shoal.base.futures import run_detached
from shoal.base.silence import LOOKS, Traffic, unless_silent
from shoal.client import wire
from shoal.client.channel import Channel
from shoal.client.http_messages import HISTORY, HttpRequest, Response
from shoal.client.http_request import HttpExchange, SendState
from shoal.client.liveness import LivenessCheck
from shoal.client.members import MemberDiscovery, all_tls
from shoal.client.node_selection import Endpoint, NodePool
from shoal.client.retry import Effect, RetryPolicy, awaits_election, final_error, may_repeat
from shoal.errors import (
    AlreadyExists,
    Forbidden,
    InvalidRequest,
    NotFound,
    OtherHistory,
    ShoalError,
    ShuttingDown,
    Timeout,
    TooBusy,
    Unauthorized,
    Unreachable,
)
from shoal.model import append_frames
from shoal.model.capabilities import CHECK_HASHES, REPLICATING
from shoal.store.common.brief_calls import BRIEF
from shoal.store.common.checks import check_history
from shoal.store.common.copying import COPYING
from shoal.store.common.spans import SPAN, span_history
from shoal.types import JSON, Consistency

MAX_CONCURRENT_CALLS = 100
"""The maximum number of concurrent calls of one client, not counting live reads and long polls."""
_NODE_FAILURES = (Unreachable, Timeout, ShuttingDown)
_log = logging.getLogger(__name__)


def ignore_tail_change(_change: ShoalError | None) -> None:
    """The default for `on_tail`, which does nothing."""


class Options(msgspec.Struct, frozen=True):
    """Options of a remote store, explained in `shoal.connect`. Times are in milliseconds."""

    timeout_ms: int | None
    attempt_ms: int
    connect_timeout_ms: int | None
    heartbeat_timeout_ms: int
    retry: RetryPolicy
    is_retry_given: bool
    clock: Clock
    sleep: Callable[[float], Awaitable[None]]
    random: Callable[[], float]
    on_tail: Callable[[ShoalError | None], None]

    def call_ms(self, default_ms: int = timeouts.RESPONSE_MS) -> int:
        """Return the time limit of a call."""
        return default_ms if self.timeout_ms is None else self.timeout_ms

    def limit(self, began_ms: int, traffic: Traffic) -> AbstractAsyncContextManager[object]:
        """Return the time limit for a wait of a call. By default, it begins again whenever `traffic` moves."""
        left_s = (began_ms + self.call_ms() - self.clock.monotonic_ms()) / 1000
        return unless_silent(left_s, traffic) if self.timeout_ms is None else asyncio.timeout(left_s)

    def counted_from_ms(self, began_ms: int, traffic: Traffic) -> int:
        """Return from when the time limit counts for a call that has waited for `traffic`."""
        if self.timeout_ms is not None:
            return began_ms
        return max(began_ms, self.clock.monotonic_ms() - round(traffic.silent_s * 1000))

    @property
    def retry_ms(self) -> int:
        """For how long a call that fails is repeated."""
        return self.call_ms(timeouts.RETRY_MS)

    def counts_attempts(self, nodes: NodePool) -> bool:
        """Return whether a call ends after `retry.attempts` rounds. Otherwise only its time limit ends it."""
        may_be_misaddressed = self.timeout_ms is None and not nodes.were_reached
        # `BRIEF` is set within `briefly`, whose caller wants only a few attempts.
        return self.is_retry_given or may_be_misaddressed or BRIEF.get()

    def pause_ms(self, error: ShoalError, rounds: int, left_ms: int) -> int:
        """Return the pause after `rounds` failed rounds of a call that may be repeated for another `left_ms`."""
        policy = self.retry
        if not self.is_retry_given:
            # A long pause must not end the call early, so the pauses shrink again towards its end.
            policy = RetryPolicy(max_ms=min(policy.max_ms, max(policy.base_ms, left_ms // 2)))
        return policy.pause_after(error, rounds, self.random)


class Request(NamedTuple):
    """An API request.

    - `path` is percent-encoded. It is relative to the store's URL, or to the node's URL if `of_node` is set.
    - `wait_ms` is how long the node may wait for events. It is added to the usual timeouts.
    - `needs_history` marks a request with positions or leases, which a restore makes invalid.
    - `of_leader` marks a read of what only the leader knows. Such a route does not accept `wait_for`.
    - `history`, if set, is sent instead of the history id that the client knows.
    - `default_ms` is the time limit of the call, unless the client has an explicit one.
    - `lingers` lets the slower copies of a hedged request finish, because the node would take cancelling for an exit.
    - `traffic` moves whenever an attempt does. It must be a part of the transport's `traffic`.
    """

    method: str
    path: str
    # NONE is a read, KEYED a write that is safe to repeat, LEASED a pull, and ONCE a write that must not run twice.
    effect: Effect = Effect.NONE
    params: Mapping[str, str] = {}
    body: bytes | None = None
    content_type: str = JSON
    wait_ms: int = 0
    consistency: Consistency | None = None
    of_node: bool = False
    needs_history: bool = False
    history: str | None = None
    headers: Mapping[str, str] = {}
    of_leader: bool = False
    default_ms: int = timeouts.RESPONSE_MS
    lingers: bool = False
    traffic: Traffic | None = None


class Attempt(NamedTuple):
    """An append that was sent to `node` on a channel, and the future for its result."""

    node: Endpoint
    reply: asyncio.Future[Response]


class HttpTransport:
    """Sends calls to the nodes at `urls`, with retries."""

    def __init__(self, urls: list[str], store_path: str, exchange: HttpExchange, options: Options) -> None:
        self.nodes = NodePool(urls)
        self.options = options
        self.seen_position = 0
        self.history = ""
        """The history id of the first response. It never changes, as the program may hold positions from then."""
        # This is the history id of the latest response. It differs from `history` only once the store's id has changed.
        self.latest_history = ""
        # `subscriptions.wait_for` looks its position up here, to learn to which history that position belongs.
        self.appended = deque[int](maxlen=4_096)
        """The positions of this client's recent appends. Like `seen_position`, they belong to `latest_history`."""
        # Its method `admit` raises if an address leads to another cluster. It remembers what it has found there, and
        # repeats the check only with `again`, which is for when another node may have taken the address.
        self.members = MemberDiscovery(
            self.nodes, self._cluster, options.clock.monotonic_ms, tls=all_tls(urls)
        )
        self._path = store_path
        self._exchange = exchange
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_CALLS)
        self._watch = LivenessCheck(self.nodes, self._probe, options.attempt_ms)
        self._urls = urls
        self.require_home = exchange.require_home
        """Raises unless it is called in the process and on the event loop of the client's first call."""
        # A client that is garbage-collected without `close` still closes its connections, except when Python exits.
        weakref.finalize(self, exchange.dropped).atexit = False

    def for_child(self) -> HttpTransport:
        """Return a transport for a forked child, which has seen what this one has seen, and shares no connection."""
        child = HttpTransport(self._urls, self._path, self._exchange.for_child(), self.options)
        child.seen_position = self.seen_position
        child.history = self.history
        child.latest_history = self.latest_history
        child.appended = self.appended
        child.members.known_id = self.members.known_id
        child.nodes.were_reached = self.nodes.were_reached
        return child

    async def close(self) -> None:
        """Close all connections, so that later calls raise ShuttingDown. Does nothing in a forked child."""
        # Stranded connections belong to a parent process or to a closed event loop, so nothing can be awaited on them.
        if not (self._exchange.closed or self._exchange.is_stranded):
            self.require_home()
            await self.members.close()
        await self._exchange.close()

    @property
    def traffic(self) -> Traffic:
        """Moves whenever any call of this client does."""
        return self._exchange.traffic

    @property
    def has_several_nodes(self) -> bool:
        """Whether there is more than one node."""
        return len(self.nodes) > 1

    def record_position(self, position: int) -> None:
        """Record that the client has seen `position`. Later reads from any node include all events up to it."""
        self.seen_position = max(self.seen_position, position)

    def record_history(self, history: str) -> None:
        """Record the history id of a response, and forget the positions of any other history."""
        if history and self.latest_history not in {"", history}:
            _log.warning("the store was restored or replaced: connect again for calls that name a position")
            self.seen_position = 0
            # Spans of the earlier history may still add to the earlier queue.
            self.appended = deque(maxlen=self.appended.maxlen)
        self.history, self.latest_history = self.history or history, history or self.latest_history

    def unhurried(self, request: Request) -> Request:
        """Return `request` with the whole timeout for an attempt. `Effect.ONCE` otherwise divides it among nodes."""
        timeout_ms = self.options.timeout_ms
        if timeout_ms is None or request.effect is not Effect.ONCE:
            return request
        # An attempt gets one node's share of the timeout plus `wait_ms`, so this adds the other nodes' shares.
        return request._replace(wait_ms=timeout_ms - timeout_ms // len(self.nodes))

    async def call(self, request: Request) -> Response:
        """Send a request, and retry it within the timeout and the retry policy. Raises ShoalError.

        The request's `Effect` determines when a retry is safe.
        """
        began_ms = self.options.clock.monotonic_ms()
        try:
            reply = await self.resume(request, began_ms, None)
        except OtherHistory as error:
            self.record_history(error.actual_history)
            if self._required_history(request):
                raise
            reply = await self.resume(request, began_ms, None)
        # The first response within a span fixes the history for its other calls.
        if (span := SPAN.get()) and not span.history:
            span.history = reply.headers.get(HISTORY, "")
            # A program that decides on events which it has read may then wait for a subscription to reach them. Their
            # positions are therefore recorded like those of its own appends.
            span.allow_wait = self.appended.append
        return reply

    async def fetch(self, request: Request, shape: type[wire.T]) -> wire.T:
        """Like `call`, but return the body of the response, decoded as `shape`."""
        return wire.decode((await self.call(request)).body, shape)

    async def resume(self, request: Request, began_ms: int, first: Attempt | Endpoint | None) -> Response:
        """Continue a call that began at `began_ms`, with the same retries as `call`.

        `first` is the call's first attempt, if one has failed or is overdue, or else the node that was picked for it.
        """
        outgoing = self._outgoing(request)
        if request.wait_ms:  # Long polls bypass `MAX_CONCURRENT_CALLS`: a consumer sends only one at a time.
            return await self._attempts(request, outgoing, began_ms).run()
        if not self._slots.locked():
            # The semaphore is not locked, so this returns at once and needs no timeout.
            await self._slots.acquire()
        elif reply := await self._wait_for_slot(request.effect, began_ms, first):
            return reply
        else:
            began_ms = self.options.counted_from_ms(began_ms, self.traffic)
        try:
            attempts = self._attempts(request, outgoing, began_ms)
            return await (attempts.resume(first) if isinstance(first, Attempt) else attempts.run(first))
        finally:
            self._slots.release()

    def _attempts(self, request: Request, outgoing: HttpRequest, began_ms: int) -> _Attempts:
        return _Attempts(
            self.nodes,
            self.options,
            partial(self._send, outgoing),
            partial(self._send_state, request.traffic),
            self.members.refresh_soon,
            lambda: self._exchange.closed,
            request,
            began_ms,
        )

    def _send_state(self, whole: Traffic | None = None) -> SendState:
        return SendState(whole or self.traffic, is_total=self.options.timeout_ms is not None)

    def open_channel(self, node: Endpoint, *, on_trial: bool) -> Channel:
        """Begin to open an append channel to `node`, which refuses it if the current span is outdated."""
        options = self.options
        exchange = self._exchange
        history = span_history()
        path = self._path + append_frames.PATH
        opening = exchange.websocket(node.url, path, options.call_ms(), self._connect_ms(), history)

        @asynccontextmanager
        async def admitted(members: MemberDiscovery) -> AsyncIterator[Any]:
            await members.admit(node, options.call_ms(), again=True)
            del members  # an open channel must not keep a dropped client alive
            async with opening as opened:
                yield opened

        socket = admitted(self.members)
        # `on_trial` says that the node has refused a channel before. This one then takes no appends until it has
        # connected, so that another refusal delays none.
        return Channel(
            socket, exchange, self.nodes, node, options.clock.monotonic_ms, history, on_trial=on_trial
        )

    async def send_once(self, node: Endpoint, request: Request, timeout_ms: int) -> Response:
        """Send a request once, with no retry, ignoring the `MAX_CONCURRENT_CALLS` limit. Raises ShoalError."""
        return await self._send(self._outgoing(request), node, timeout_ms, self._send_state())

    def _outgoing(self, request: Request) -> HttpRequest:
        """Prepare a request, and refresh the member list if that is due."""
        self.require_home()
        self.members.refresh_if_due()
        reads = request.effect is Effect.NONE and not request.of_node
        # Without a history, a restored node would wait in vain for `seen_position`.
        history = self._required_history(request) or (self.latest_history if reads else "")
        # `COPYING` is set during reads whose events are copied elsewhere. The node then checks their hashes.
        return HttpRequest(
            request.method,
            request.path if request.of_node else f"{self._path}{request.path}",
            self._params(request, self.seen_position if history == self.latest_history else 0),
            request.body,
            request.content_type,
            history,
            {**request.headers, CHECK_HASHES: "true"} if COPYING.get() else request.headers,
        )

    async def _wait_for_slot(
        self, effect: Effect, began_ms: int, first: Attempt | Endpoint | None
    ) -> Response | None:
        """Wait until this call may start under the `MAX_CONCURRENT_CALLS` limit, and then return None.

        `first` is this call's first attempt, if one was already sent. If the wait times out but `first` has succeeded,
        return its response. Any other timeout raises an error.
        """
        timeout_ms = self.options.call_ms()
        try:
            async with self.options.limit(began_ms, self.traffic):
                await self._slots.acquire()
        except TimeoutError as cause:
            error: ShoalError = Timeout(
                f"{MAX_CONCURRENT_CALLS} calls are already in flight, and none finished within {timeout_ms} ms"
            )
            if not isinstance(first, Attempt):
                raise error from cause
            if first.reply.done():
                try:
                    return first.reply.result()
                except ShoalError as failure:
                    error = failure
            raise final_error(error, effect, unknown_before=not first.reply.done()) from cause
        return None

    def _required_history(self, request: Request) -> str:
        """Return the only history in which the request is valid, or "" if it is valid in any."""
        check_history(request.history or "")
        # A pull counts too, because events that cannot be acknowledged would only use up their retries.
        may_be_old = request.needs_history or request.effect is Effect.LEASED
        return request.history or span_history() or (self.history if may_be_old else "")

    @asynccontextmanager
    async def listen(
        self, node: Endpoint, path: str, params: Mapping[str, str], last_id: str, history: str
    ) -> AsyncIterator[tuple[str, AsyncIterator[bytes]]]:
        """Yield the history id and the bytes of an SSE stream from `node`. Raises Timeout if the stream stalls."""
        options = self.options
        self.require_home()
        self.members.refresh_if_due()
        await self.members.admit(node, options.heartbeat_timeout_ms, again=True)
        async with self._exchange.stream(
            node.url,
            HttpRequest("GET", f"{self._path}{path}", params, history=history),
            {"Accept": "text/event-stream", "Last-Event-ID": last_id},
            self._connect_ms(),
            options.heartbeat_timeout_ms,
        ) as response:
            self._record_response(node, response.headers, of_store=True)
            async with self._watch.monitor(node, response):
                yield response.headers.get(HISTORY, history), response.content.iter_any()

    def _connect_ms(self) -> int:
        # There is no alternative if there is only one node, or all have failed. Giving up early then gains nothing.
        limits = timeouts.LONG if self.nodes.has_no_alternative else self._exchange.short
        given_ms = self.options.connect_timeout_ms
        return limits.connect_ms if given_ms is None else given_ms

    async def _alive(self, node: Endpoint) -> Response:
        limit_ms = max(self.options.attempt_ms, timeouts.LONG.probe_ms)
        return await self._exchange.send(node.url, HttpRequest("GET", "/livez"), limit_ms, limit_ms)

    async def _probe(self, node: Endpoint) -> bool:
        """Return whether the node responds."""
        try:
            await self._alive(node)
        except (Timeout, Unreachable):
            return False
        except ShoalError:
            return True  # even an error response shows that the node is running
        return True

    async def _cluster(self, node: Endpoint) -> bytes:
        limit_ms = self.options.call_ms()
        reply = await self._exchange.send(
            node.url, HttpRequest("GET", "/v1/cluster"), limit_ms, self._connect_ms(), self._send_state()
        )
        return reply.body

    async def _send(
        self, outgoing: HttpRequest, node: Endpoint, timeout_ms: int, sending: SendState
    ) -> Response:
        is_large = self.has_several_nodes and len(outgoing.body or b"") > append_frames.FRAME_BYTES
        following = asyncio.create_task(self._follow_replication(node, sending.traffic)) if is_large else None
        try:
            reply = await self._send_in_cluster(outgoing, node, timeout_ms, sending)
        except _NODE_FAILURES:
            raise
        except ShoalError:
            self.nodes.responded(node)
            raise
        finally:
            if following is not None:
                following.cancel()
        self._record_response(node, reply.headers, of_store=outgoing.path.startswith(self._path))
        return reply

    async def _follow_replication(self, node: Endpoint, traffic: Traffic) -> None:
        """Let a large write count as moving while `node` passes it on over a slow link."""
        step_s = self.options.attempt_ms / 3_000
        while True:
            await asyncio.sleep(step_s)
            with suppress(ShoalError):  # The write itself will fail, or stay silent.
                if traffic.silent_s >= step_s and REPLICATING in (await self._alive(node)).headers:
                    traffic.moved()

    async def _send_in_cluster(
        self, outgoing: HttpRequest, node: Endpoint, timeout_ms: int, sending: SendState
    ) -> Response:
        """Send a request, unless `node` turns out not to belong to the client's cluster."""
        now_ms = self.options.clock.monotonic_ms
        send = partial(self._exchange.send, node.url)
        if not self.has_several_nodes:
            return await send(outgoing, timeout_ms, self._connect_ms(), sending)
        until_ms = now_ms() + timeout_ms
        await self.members.admit(node, timeout_ms, again=not self.latest_history)
        is_refused = node.identity is not None and not node.identity.accepts
        # If another node has taken the address since it was admitted, the history makes that node refuse.
        guarded = outgoing._replace(history=outgoing.history or self.latest_history)
        try:
            return await send(guarded, max(1, until_ms - now_ms()), self._connect_ms(), sending)
        except (Unauthorized, Forbidden, OtherHistory, NotFound) as error:
            # These errors may come from another cluster's node, so the address is identified again. That is needless if
            # it was known to refuse the token, or if something other than the store was not found.
            if not is_refused and (not isinstance(error, NotFound) or "store" in error.facts):
                await self.members.admit(node, max(1, until_ms - now_ms()), again=True)
            # If only the history that was added above was refused, the request is sent again without it.
            if outgoing.history or not isinstance(error, OtherHistory):
                raise
        return await send(outgoing, max(1, until_ms - now_ms()), self._connect_ms(), sending)

    def _record_response(self, node: Endpoint, headers: Mapping[str, str], *, of_store: bool) -> None:
        self.record_history(headers.get(HISTORY, "") if of_store else "")
        self.nodes.responded(node, headers.get("Shoal-Node"), headers.get("Shoal-Role"))
        position = headers.get("Shoal-Position", "")
        self.record_position(int(position) if position.isascii() and position.isdigit() else 0)

    def _params(self, request: Request, seen_position: int) -> Mapping[str, str]:
        """Return the request's query parameters. Raises InvalidRequest if a caller passed something other than text.

        For a read, add `wait_for`, which makes a lagging node catch up to `seen_position` before it responds.
        """
        params = request.params
        if request.consistency is not None:
            params = {**params, "consistency": request.consistency}
        for name in params:
            if not isinstance(value := params[name], str):
                raise InvalidRequest(f"{name} must be a str, not {type(value).__name__}", pointer=name)
        reads_store = request.effect is Effect.NONE and not (request.of_node or request.of_leader)
        if not (reads_store and self.has_several_nodes and seen_position):
            return params
        return {**params, "wait_for": str(seen_position), "wait_ms": str(self.options.attempt_ms // 2)}


class _InFlight(NamedTuple):
    node: Endpoint
    sending: SendState
    started_s: float


class _Attempts:
    """Sends one client request, with retries, and returns the first successful response.

    If a node has been silent for `attempt_ms`, beyond the long-poll time `wait_ms`, the request is also sent to another
    node. This is not done for requests that must not be executed twice (`Effect.ONCE`). `on_failure` is called when a
    node fails.
    """

    def __init__(
        self,
        nodes: NodePool,
        options: Options,
        send: Callable[[Endpoint, int, SendState], Awaitable[Response]],
        send_state: Callable[[], SendState],
        on_failure: Callable[[], None],
        closed: Callable[[], bool],
        request: Request,
        began_ms: int,
    ) -> None:
        self._nodes = nodes
        self._options = options
        self._send = send
        self._send_state = send_state
        self._on_failure = on_failure
        self._closed = closed
        self._effect = request.effect
        self._wait_ms = request.wait_ms
        self._lingers = request.lingers
        self._leader_first = request.effect is not Effect.NONE or request.consistency in {
            "leader",
            "linearizable",
        }
        # By default, the deadline is 30 s away and the last 25 s are grace. Plain failures are thus retried for 5 s,
        # whereas a slow node gets all 30 s. With an explicit `timeout_ms`, there is no grace.
        self._deadline_ms = began_ms + options.call_ms(request.default_ms)
        self._grace_ms = options.call_ms(request.default_ms) - options.retry_ms
        """The last part of the time limit, which is only for nodes that may be slow."""
        self._transfer_ms = 0
        """The longest time for which an attempt has moved. A default deadline is postponed by that much."""
        self._waited_for: set[Endpoint] = set()
        """The nodes that were tried while there was no alternative, and so got the long timeout for connecting."""
        # This becomes true when an attempt fails after it has obtained a connection.
        self._has_connected = False
        self._began_ms = began_ms
        """When the latest attempt began."""
        # `_attempt_count` is limited by the retry policy, and leaves out attempts that failed during an election.
        # `_failures` counts every failed attempt, and determines the length of the pauses.
        self._attempt_count = 0
        self._failures = 0
        self._tried: set[Endpoint] = set()
        # An attempt is here from its start until its failure is handled. There are several only after hedging.
        self._open: dict[asyncio.Future[Response], _InFlight] = {}
        self._unknown = False
        """Whether an attempt that has failed may have been applied all the same."""
        # This is the latest error other than Unreachable and Timeout, which `_best_error` may prefer to report.
        self._returned_error: ShoalError | None = None

    async def run(self, picked: Endpoint | None = None) -> Response:
        """Send the request, with retries, and return the response. Begin at `picked`, unless that has failed since.

        Raises ShoalError. The error's `outcome` says whether any of the attempts may have been applied.
        """
        self._start(picked)
        return await self._continue()

    async def resume(self, first: Attempt) -> Response:
        """Continue like `run`, after the attempt `first` has failed or has taken too long."""
        sending = self._send_state()
        sending.connected = True  # the first attempt may have reached the node, so assume that it did
        self._add(first.reply, first.node, sending)
        return await self._continue(overdue=not first.reply.done())

    async def _continue(self, *, overdue: bool = False) -> Response:
        """Wait for the attempts in flight and start further ones, until the call succeeds or fails."""
        try:
            if overdue and self._may_hedge():
                self._mark_unresponsive()
                self._start()
            while True:
                # There are three cases: it is time to hedge (None), an attempt has succeeded, or one has failed.
                ended = await self._wait_for_attempt()
                if ended is None:
                    self._mark_unresponsive()
                elif ended.exception() is None:
                    if self._lingers and len(self._open) > 1:
                        run_detached(partial(_finish, self._open))
                        self._open = {}
                    return ended.result()
                elif not await self._handle_failure(ended):
                    continue
                self._start()
        finally:
            await _cancel(self._open)

    def _start(self, node: Endpoint | None = None) -> None:
        self._began_ms = now_ms = self._options.clock.monotonic_ms()
        busy = [each.node for each in self._open.values()]
        if node is None or node.avoid_until_ms > now_ms:
            # Prefer a node that has not had the long timeout for connecting yet.
            if self._nodes.has_no_alternative and len(self._waited_for.union(busy)) < len(self._nodes):
                busy += self._waited_for
            node = self._nodes.pick(now_ms, self._tried, busy, leader_first=self._leader_first)
        if self._nodes.has_no_alternative:
            self._waited_for.add(node)
        timeout_ms = max(1, self._deadline_ms - now_ms)
        if self._effect is Effect.ONCE and self._options.timeout_ms is not None:
            # This request must not be executed twice, so nodes are tried one at a time. Give each node only a share of
            # the timeout, so that a hanging node leaves time to try the others.
            timeout_ms = min(timeout_ms, max(1, self._options.timeout_ms // len(self._nodes)))
        sending = self._send_state()
        self._add(asyncio.ensure_future(self._send(node, timeout_ms + self._wait_ms, sending)), node, sending)

    def _add(self, reply: asyncio.Future[Response], node: Endpoint, sending: SendState) -> None:
        self._tried.add(node)
        self._attempt_count += 1
        self._open[reply] = _InFlight(node, sending, sending.traffic.began_s)

    def _may_hedge(self) -> bool:
        """Return whether another node may be tried too."""
        return not (self._effect is Effect.ONCE or len(self._nodes) <= len(self._open) or self._exhausted())

    async def _wait_for_attempt(self) -> asyncio.Future[Response] | None:
        """Wait until one of the requests in flight finishes, and return it. If several finish, prefer a success.

        Returns None if all have been silent for so long that another node should be tried as well.
        """
        limit_s, wait_s = self._options.attempt_ms / 1000, self._wait_ms / 1000
        # Nothing needs to be watched if the request can never have a second copy.
        is_watched = self._effect is not Effect.ONCE and len(self._nodes) > 1
        left_s = step_s = (limit_s + wait_s) / LOOKS
        while True:
            done, _ = await asyncio.wait(
                self._open,
                timeout=(left_s if 0 < left_s < step_s else step_s) if is_watched else None,
                return_when=asyncio.FIRST_COMPLETED,
            )
            if not done:
                traffics = [each.sending.traffic for each in self._open.values()]
                left_s = max(traffic.left_s(limit_s, traffic.began_s + wait_s) for traffic in traffics)
            self._allow_for_transfers()
            if done:
                return min(done, key=lambda future: future.exception() is not None)
            if left_s <= 0 and self._may_hedge():
                return None
            await self._drop_needless_copies()

    def _allow_for_transfers(self) -> None:
        """Postpone a default deadline by the longest transfer. Their sum would let failures repeat without end."""
        for _, sending, _ in self._open.values():
            moving_ms = round((sending.traffic.moved_s - sending.traffic.began_s) * 1000)
            if moving_ms > self._transfer_ms and not sending.is_total:
                self._deadline_ms += moving_ms - self._transfer_ms
                self._transfer_ms = moving_ms

    async def _drop_needless_copies(self) -> None:
        """Cancel the copies that were started while an earlier one only paused. They would compete for its link."""
        moved_s = 0.0
        needless = []
        for reply, (node, sending, started_s) in list(self._open.items()):
            if started_s < moved_s and not self._lingers:
                needless.append(reply)
                del self._open[reply]
                self._unknown |= sending.connected
                self._attempt_count -= 1
                self._tried.discard(node)
            elif sending.traffic.moved_s > sending.traffic.began_s:
                moved_s = max(moved_s, sending.traffic.moved_s)
        await _cancel(needless)

    def _exhausted(self, pause_ms: int = 0) -> bool:
        """Return whether no further attempt may begin after a pause."""
        options = self._options
        nodes = self._nodes
        if options.counts_attempts(nodes) and self._attempt_count >= options.retry.attempts * len(nodes):
            return True
        return pause_ms >= self._left_ms()

    def _left_ms(self) -> int:
        """Return the time in which further attempts may begin.

        That includes `_grace_ms` only while a connected attempt awaits its response, or while no attempt has connected
        and some node has not had the long timeout for connecting.
        """
        may_be_slow = any(each.sending.connected for each in self._open.values()) or (
            not self._has_connected and len(self._waited_for) < len(self._nodes)
        )
        until_ms = self._deadline_ms - (0 if may_be_slow else self._grace_ms)
        return until_ms - self._options.clock.monotonic_ms()

    def _mark_unresponsive(self) -> None:
        """Mark the nodes that have not responded to this call as failed, so that other calls avoid them."""
        now_ms = self._options.clock.monotonic_ms()
        self._extend(now_ms)
        for node, *_ in self._open.values():
            if node.avoid_until_ms <= now_ms:
                self._nodes.failed(node, now_ms)
        self._on_failure()

    async def _handle_failure(self, ended: asyncio.Future[Response]) -> bool:
        """Handle a failed attempt, and return whether to start a new attempt now.

        Raises the call's final error if no further attempt is allowed.
        """
        node, sending, _ = self._open.pop(ended)
        error = ended.exception()
        if not isinstance(error, ShoalError):
            raise error or AssertionError("a failed attempt has no exception")
        now_ms = self._options.clock.monotonic_ms()
        if sending.connected:
            self._has_connected = True
            self._extend(now_ms)
        self._record_failure(node, error, now_ms)
        if self._open and self._effect is Effect.LEASED and isinstance(error, AlreadyExists):
            return False  # The leader is still serving another copy of this pull.
        pause_ms = self._pause_ms(error, now_ms)
        exhausted = self._exhausted(pause_ms)
        # The call fails if the client is closed, if the error allows no retry, or if no further attempt may begin and
        # none is left in flight.
        if self._closed() or not may_repeat(error, self._effect) or (exhausted and not self._open):
            best = self._best_error(error)
            # Other attempts are about to be cancelled. If any of them has connected, it may have been applied, so the
            # outcome is unknown.
            unknown = self._unknown or any(each.sending.connected for each in self._open.values())
            raised = final_error(best, self._effect, unknown_before=unknown)
            raise raised from (best.__cause__ if raised is best else best)
        self._unknown |= error.outcome == "unknown"
        if not exhausted:
            await self._pause(pause_ms)
        # An attempt that has ended during the pause is looked at first, because it may have succeeded.
        return not exhausted and not any(future.done() for future in self._open)

    def _best_error(self, error: ShoalError) -> ShoalError:
        """Choose the error to report. If the last attempt could not connect, prefer an earlier response's error."""
        unsent = isinstance(error, Unreachable) and error.outcome == "not-applied"
        return self._returned_error if unsent and self._returned_error is not None else error

    def _extend(self, now_ms: int) -> None:
        """Extend the deadline by the latest attempt's duration (at most `wait_ms`), to allow for long polls."""
        self._deadline_ms += min(self._wait_ms, now_ms - self._began_ms)

    def _record_failure(self, node: Endpoint, error: ShoalError, now_ms: int) -> None:
        self._failures += 1
        if not isinstance(error, Unreachable | Timeout):
            self._returned_error = error
        if awaits_election(error):
            # Waiting for an election uses up time, but no attempts.
            self._attempt_count -= 1
            leader_id = error.facts.get("leader")
            self._nodes.without_leader(node, now_ms, leader_id if isinstance(leader_id, str) else None)
            self._leader_first = True
        elif isinstance(error, _NODE_FAILURES):
            self._nodes.failed(node, now_ms)
        else:
            return
        self._on_failure()

    def _pause_ms(self, error: ShoalError, now_ms: int) -> int:
        """Return the pause before the next attempt.

        There is no pause if an untried node is available. A TooBusy error, however, always causes a pause.
        """
        if not isinstance(error, TooBusy) and self._nodes.has_untried(now_ms, self._tried):
            return 0
        return self._options.pause_ms(error, max(1, self._failures // len(self._nodes)), self._left_ms())

    async def _pause(self, pause_ms: int) -> None:
        """Sleep for `pause_ms`, or until an attempt in flight finishes."""
        if not pause_ms:
            return
        if not self._open:
            await self._options.sleep(pause_ms / 1000)
            return
        sleeping = asyncio.ensure_future(self._options.sleep(pause_ms / 1000))
        waited: list[asyncio.Future[Any]] = [sleeping, *self._open]
        try:
            await asyncio.wait(waited, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await _cancel([sleeping])


async def _finish(futures: Collection[asyncio.Future[Any]]) -> None:
    """Wait for requests whose responses are no longer needed."""
    await asyncio.gather(*futures, return_exceptions=True)


async def _cancel(futures: Collection[asyncio.Future[Any]]) -> None:
    """Cancel the requests in flight, which closes their connections."""
    left = [future for future in futures if not future.done()]
    for future in left:
        future.cancel()
    if left:
        await asyncio.wait(left)
    for future in futures:
        if not future.cancelled():
            future.exception()  # retrieve the exception, or asyncio would log it
