"""The context of a handler: the interfaces of the node and the cluster, shared state, and the current request."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, Final, Protocol, TypeVar, cast

import msgspec
from aiohttp import hdrs, web

from shoal.base.findings import Finding
from shoal.base.ids import EventIds
from shoal.config import DEFAULT_STORE, Config
from shoal.errors import InvalidRequest, ShoalError, ShuttingDown, Unavailable
from shoal.http.protocol import pacing, params
from shoal.http.protocol.auth import Access, Authenticator
from shoal.http.protocol.bodies import BodyReader, decode
from shoal.http.protocol.browser_guard import BrowserGuard
from shoal.http.protocol.budget import MemoryBudget, Share
from shoal.http.protocol.connections import Connection
from shoal.http.protocol.interruption import Interruptible, Watchdog
from shoal.http.protocol.plain_requests import PlainRequests
from shoal.http.protocol.routing import Route
from shoal.http.protocol.token_changes import TokenChanges
from shoal.model.backup_rounds import Changes, Cursor, FolderFacts
from shoal.model.encoding.names import check_stream_id
from shoal.model.event_json import LazyValue
from shoal.model.machine.feature_levels import LevelStatus
from shoal.model.stored_pages import STORED
from shoal.model.time.shared_time import BoardTime
from shoal.observe.metrics import HANDLER_ID, Metric, Metrics, merged
from shoal.observe.recent_log import RecentLog
from shoal.observe.wear import WearMeter
from shoal.security.certificate_summary import CertificateSummary, Use, summarize
from shoal.security.tokens import TokenFile
from shoal.store.common.time_bounds import check_bounds
from shoal.store.local import LocalStore
from shoal.system.aiohttp_private import REQUEST_ID
from shoal.types import JSON, Limits, Moment

T = TypeVar("T")

_log = logging.getLogger(__name__)

HISTORY: Final = "Shoal-History"
"""The header with the store's history id.

A restore or recovery changes this id, because a position may then refer to a different event than before.
"""
CLIENT: Final = "Shoal-Client"
"""The header that carries the client's address in a forwarded request."""
DEFAULT_PAGE: Final = 100
"""How many items a page has if the request has no `limit`."""
_CATCHING_UP: Final = 3
_encode_json: Final = msgspec.json.Encoder(decimal_format="number").encode


def echoed(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the header that repeats the id in a request's `headers`, if that id needs no escaping."""
    sent = headers.get(REQUEST_ID, "")
    return {REQUEST_ID: sent} if len(sent) <= 64 and sent.isascii() and sent.isalnum() else {}


class Verified(Protocol):
    """The result of a verification: the number of items checked, and the problems found."""

    stores: int
    streams: int
    events: int
    snapshots: int
    subscriptions: int

    @property
    def problems(self) -> Sequence[VerifiedProblem]: ...


class VerifiedProblem(Protocol):
    """Damage that a verification found."""

    @property
    def where(self) -> str: ...
    @property
    def what(self) -> str: ...


class ServedFeatureLevel(Protocol):
    """The feature level. See shoal.model.machine.feature_levels."""

    def status(self) -> LevelStatus: ...
    async def confirm(self, level: int) -> None:
        """Activate the latest feature level. Raises InvalidRequest, NoLeader, Unavailable, Timeout."""


class ServedClock(Protocol):
    """The cluster's shared clock. See shoal.node.shared_clock."""

    def node_times(self) -> Mapping[str, BoardTime]:
        """Return the current time on this node and on each node that responds, by node id."""

    def set_time(self, time_us: int) -> None:
        """Set the clock to a time supplied by an operator. Raises InvalidRequest."""


class ServedBackups(Protocol):
    """See shoal.node.backups.regular."""

    @property
    def last_us(self) -> int | None:
        """When the node was last backed up, or None if it never was."""

    async def changes(self, cursor: Cursor, folder: FolderFacts) -> Changes:
        """Return what follows `cursor`."""

    async def reported(self, every_ms: int | None, *, is_busy: bool) -> None:
        """Note a backup, and how often further ones are to be expected."""


class ServedJobs(Protocol):
    """What the HTTP API shows of the background jobs of a node."""

    @property
    def backups(self) -> ServedBackups:
        """The node's backups."""

    def accept_fork(self) -> bool:
        """End the finding about backups that have forked from the node, and return whether there was one."""

    @property
    def verified_us(self) -> int | None:
        """When the background verification last finished, or None if it never has."""

    @property
    def days_until_full(self) -> float | None:
        """The days until the disk is full, as of the node's latest findings. None if it is not filling up."""


class ServedNode(Protocol):
    """The interface of a node that the HTTP API uses."""

    @property
    def stores(self) -> Mapping[str, LocalStore]: ...
    def store(self, name: str) -> LocalStore:
        """Returns the store with this name. Raises NotFound."""

    async def await_store(self, name: str) -> None:
        """Wait until the store `name` is replicated to this node or is known not to exist. Raises NoLeader, Timeout."""

    async def create_store(self, name: str) -> object: ...
    async def drop_store(self, name: str) -> None: ...
    @property
    def feature_level(self) -> ServedFeatureLevel: ...
    @property
    def clock(self) -> ServedClock: ...
    @property
    def node_id(self) -> str: ...
    @property
    def role(self) -> str: ...
    def info(self) -> dict[str, Any]:
        """Returns the node's identity and Raft state, such as `node_id`, `role`, `term` and `commit_index`."""

    async def count_lags(self) -> None:
        """Recompute the subscription lags that `stats` reports."""

    def stats(self) -> dict[str, float]:
        """Returns the node's counters and gauges."""

    @property
    def jobs(self) -> ServedJobs:
        """The results of the background jobs."""

    async def verify(self) -> Verified:
        """Check all stored data for damage."""

    async def findings(self, *, names: bool) -> list[Finding]:
        """Returns the problems of the storage and of the background jobs, with stream names only if `names`."""

    @property
    def leads(self) -> bool:
        """Whether this node is the leader."""

    @property
    def waits_for_link(self) -> bool:
        """Whether writes are slow because a large message is on its way between members."""

    @property
    def failed(self) -> asyncio.Future[Any]:
        """A future that completes when the storage fails."""


class LeaderForwarder(Protocol):
    """Forwards requests to the leader. See shoal.http.leader_proxy."""

    async def forward(self, call: Call, body: bytes) -> web.StreamResponse: ...
    async def get_from_member(self, node_id: str, path: str) -> bytes | None:
        """Send a GET request to a member. Returns the body, or None if the member does not respond."""


class Reporter(Protocol):
    """Adds to the node's metrics and health report. See shoal.http.feature."""

    @property
    def metrics(self) -> Mapping[str, Metric]: ...
    async def stats(self, access: Access, /) -> Mapping[str, float]: ...
    async def findings(self, access: Access, /) -> Sequence[Finding]: ...


class BackupSource(Protocol):
    """Makes backups. See shoal.node.backups.files."""

    def parts(self, since: str | None) -> AsyncGenerator[bytes, None]:
        """Yield the parts of a backup file. If `since` identifies an earlier backup, include only newer data."""


class ServedMembers(Protocol):
    """Changes the cluster's membership. Unless noted otherwise, methods raise NoLeader on a non-leader."""

    async def add(self, node_id: str | None, address: str | None = None, role: str = "voter") -> str:
        """Add a node that has no data yet, identified by its node id or address. Return its node id."""

    async def remove(self, node_id: str) -> None:
        """Remove a member."""

    async def promote(self, node_id: str) -> None:
        """Turn a learner into a voter."""

    async def transfer(self, target: str | None) -> str:
        """Make another member the leader. Returns its node id."""

    async def recover(self, node_id: str, cluster_id: str) -> None:
        """Make this node the only voter, after a majority was destroyed. Works on any node."""


class ServedCluster(Protocol):
    """The interface of the cluster that the HTTP API uses."""

    def view(self) -> dict[str, Any]:
        """The body of `GET /v1/cluster`."""

    def why_unavailable(self) -> Unavailable | None:
        """Return an error that says why the node cannot serve requests and what to do, or None if the node is ready."""

    def is_transferring(self) -> bool:
        """Return whether a large message is on its way between this node and another member."""

    @property
    def lag_ms(self) -> int:
        """Return how long this node has been behind the leader, in milliseconds."""

    @property
    def peer_port(self) -> int | None:
        """The port on which this node listens for other nodes, or None while that port is not open."""

    def stats(self) -> dict[str, float]:
        """Returns the cluster's gauges."""

    async def accept(self, node_id: str) -> None:
        """Confirm that the member `node_id` now runs on different hardware. May be called on any node."""

    @property
    def members(self) -> ServedMembers: ...


@dataclass(frozen=True, slots=True)
class Diagnostics:
    """The sources of diagnostic data: recent log lines, disk wear and certificates.

    `certificates` maps each purpose for which the node needs a certificate to a function that returns the current PEM.
    """

    log: RecentLog = field(default_factory=RecentLog)
    wear: WearMeter = field(default_factory=WearMeter)
    certificates: dict[Use, Callable[[], bytes]] = field(default_factory=dict)

    def summarize_certificates(self) -> list[CertificateSummary]:
        """Return a summary of each certificate in use. Does blocking I/O."""
        found = []
        for use, current in self.certificates.items():
            try:
                found.append(summarize(use, current()))
            except ValueError as error:  # OpenSSL accepts encodings that `cryptography` refuses
                _log.warning("the %s certificate is in use, but its details cannot be read: %s", use, error)
        return found


class Parts:
    """Objects that handlers share and that the core does not know, at most one of each class."""

    def __init__(self) -> None:
        self._by_class: dict[type, Any] = {}

    def add(self, part: object) -> None:
        """Make an object available under its class."""
        self._by_class[type(part)] = part

    def get(self, kind: type[T]) -> T | None:
        """Return the object of this class, or None if none was added."""
        return self._by_class.get(kind)


class Context:
    """The state that all requests of an HTTP server share."""

    def __init__(
        self,
        node: ServedNode,
        cluster: ServedCluster,
        config: Config,
        authenticator: Authenticator,
        now_ms: Callable[[], int],
    ) -> None:
        self.node = node
        self.cluster = cluster
        self.config = config
        self.limits: Limits = config.limits
        self.authenticator = authenticator
        self.tokens = TokenChanges(TokenFile(config.data_dir))
        self.browsers = BrowserGuard(config.http.allowed_hosts, config.http.allowed_origins)
        self.plain = PlainRequests(authenticator, now_ms)
        self.ids = EventIds(now_ms=now_ms)
        self.now_ms = now_ms
        self.bodies = BodyReader(config.limits, config.http.body_timeout_ms)
        self.budget = MemoryBudget(config.limits)
        self.catching_up = asyncio.Semaphore(_CATCHING_UP)
        """Limits how many live event streams read old events at once, to keep reader threads free for other reads."""
        self.exports = 0
        """How many exports are being sent."""
        self.closing = asyncio.Event()
        self.watchdog = Watchdog(authenticator, self.closing, self._keeps_up)
        self._probed_index = 0
        self.openapi: Callable[[], bytes] = bytes
        """Generates the OpenAPI document, on first use only, because that takes half a second on a small board."""
        self.requests: Counter[int] = Counter()
        """The number of responses with each HTTP status."""
        self.leader_proxy: LeaderForwarder | None = None
        """Forwards requests to the leader. None if the node is not in a cluster."""
        self.backups: BackupSource | None = None
        """The source of backups, or None if the node does not keep its stores in files."""
        self.parts = Parts()
        self.reporters: Sequence[Reporter] = ()
        self.peers: Callable[[], list[dict[str, Any]]] = list
        self.log_findings: Callable[[], Sequence[Finding]] = tuple
        """Returns the current problems with the storage of the replicated log."""
        self.before_transfer: list[Callable[[], Awaitable[None]]] = []
        """What the leader finishes before it follows a request to transfer leadership. Each step takes only seconds."""
        self.diagnostics = Diagnostics()
        self.metrics = Metrics(handler_id=f"{HANDLER_ID}-{id(self)}")

    async def _keeps_up(self) -> bool:
        """Return whether the node can serve a read, or is at least receiving the entries that it lacks."""
        before, self._probed_index = self._probed_index, self.node.info()["applied_index"]
        if self._probed_index != before or self.cluster.is_transferring():
            return True
        try:
            # All stores share one log. `leader` makes no round of heartbeats, and stores no barrier in JetStream.
            if (store := next(iter(self.node.stores.values()), None)) is not None:
                await store.read_barrier("leader")
        except ShoalError:
            return False
        return True

    @property
    def level(self) -> int:
        """The feature level that is in force, as far as this node knows."""
        return self.node.feature_level.status().confirmed

    def event_ids(self, *, in_thread: bool) -> EventIds:
        """Return an event id generator. A worker thread gets its own, because `ids` is safe only on the event loop."""
        if not in_thread:
            return self.ids
        now_ms = self.now_ms()
        return EventIds(now_ms=lambda: now_ms)

    def stats(self) -> dict[str, float]:
        """Metrics of the node and the cluster, and the number of responses by status."""
        by_status = {f"http_answers_total:{status}": float(count) for status, count in self.requests.items()}
        return merged(self.node.stats(), self.cluster.stats(), by_status)

    def response_headers(self, store: LocalStore) -> dict[str, str]:
        """Return the headers to include in every response about a store's events."""
        return {
            HISTORY: store.history,
            "Shoal-Position": str(store.head),
            "Shoal-Node": self.node.node_id,
            "Shoal-Role": self.node.role,
        }


class Call:
    """A request that a handler processes."""

    __slots__ = (
        "_decoded",
        "access",
        "context",
        "ids",
        "media",
        "reads",
        "request",
        "route",
        "share",
        "store_name",
    )

    def __init__(
        self,
        context: Context,
        request: web.BaseRequest,
        route: Route[Call],
        ids: Mapping[str, str],
        access: Access,
    ) -> None:
        self.context = context
        self.request = request
        self.route = route
        self.ids = ids
        """The parameters in the path by name, such as `stream_id`."""
        self.access = access
        self.share = Share(context.budget)
        """The request's share of the memory budget."""
        self.reads = pacing.ChargedReads(self.share, context.limits)
        self._decoded: Any = None
        self.media = JSON
        """The media type of the response, negotiated with the client."""
        self.store_name = ids.get("store", DEFAULT_STORE)
        """The name of the store in the path, or `main`."""

    @property
    def store(self) -> LocalStore:
        """The store that the request's URL path refers to. Raises NotFound."""
        return self.context.node.store(self.store_name)

    @property
    def stream_id(self) -> str:
        """The stream id from the request's URL path."""
        return self.ids["stream_id"]

    @property
    def subscription(self) -> str:
        """The name of the subscription in the path."""
        return self.ids["name"]

    @property
    def client_address(self) -> str | None:
        """The IP address of the original client, even if another member forwarded the request."""
        return self.request.headers.get(CLIENT) if self.access.forwarded else self.request.remote

    @property
    def disconnected(self) -> bool:
        """Whether the client has disconnected."""
        transport = self.request.transport
        return transport is None or transport.is_closing()

    @property
    def version(self) -> int:
        """The version in the path."""
        return int(self.ids["version"])

    def page_limit(self, requested: int | None) -> int:
        """Return the page size: `requested` (or the default), capped at `limits.page_events`."""
        return min(DEFAULT_PAGE if requested is None else requested, self.context.limits.page_events)

    def check_stream(self, stream_id: str | None) -> None:
        """Check the query parameter `stream`, if it is given. Raises InvalidRequest, Forbidden."""
        if stream_id is not None:
            check_stream_id(stream_id, self.context.limits, "stream")
            self.access.check(stream_id)

    async def require_history(self, in_header: str | None, in_query: str | None) -> None:
        """Raise OtherHistory if a history id that the client has given differs from the store's."""
        for history in (in_header, in_query):
            if history is not None and history != self.store.history:
                with Interruptible():
                    await self.store.require_history(history)

    async def wait_until_readable(self, query: params.ReadQuery) -> None:
        """Wait until the store on this node is as up to date as a read requires, and check the read's times.

        Raises NoLeader, Timeout, InvalidRequest.
        """
        store = self.store
        if query.wait_for is not None and query.wait_for > store.head:
            with Interruptible(is_live=query.consistency != "local"):
                await store.wait_for(query.wait_for, query.wait_ms)
        await store.read_barrier(query.consistency)
        if bounds := params.time_bounds(query):
            await self.check_bounds(bounds)

    async def long_poll(self, waiting: Awaitable[T], default: T) -> T:
        """Return the result of `waiting`, or `default` if the server shuts down first."""
        try:
            with Interruptible(is_long=True, is_live=True):
                return await waiting
        except ShuttingDown:
            if not self.context.closing.is_set():
                raise
        return default

    def cancel_if_lost(self) -> None:
        """Cancel the request if its client disconnects. See `Connection.cancel_if_lost`."""
        if isinstance(self.request.protocol, Connection):
            self.request.protocol.cancel_if_lost()

    async def check_bounds(self, bounds: Mapping[str, Moment | None]) -> None:
        """Raise InvalidRequest for timestamps that appear to be in seconds or milliseconds instead of microseconds.

        Such a timestamp would fall in 1970. It is accepted only if the caller can read events that really date from
        1970.
        """
        await check_bounds(self.store.streams, bounds, "local", self.access.patterns)

    def body(self) -> Awaitable[bytes]:
        """The request's body. Raises BodyTooLarge, SlowBody, TooBusy."""
        declared = self.route.body
        max_bytes = None if declared is None else declared.max_bytes
        return self.context.bodies.read(self.request, self.share, max_bytes)

    async def decoded(self, shape: type[T]) -> T:
        """Decode the body as `shape`. Raises InvalidRequest, UnsupportedMediaType and the errors of `body`.

        A handler that is run again gets the same value.
        """
        if self._decoded is None:
            raw = await self.body()
            content_type = self.request.headers.get("Content-Type")
            self._decoded = await self.context.bodies.parse(
                decode, raw, content_type, shape, self.context.limits
            )
        return cast("T", self._decoded)

    async def remove_at_leader(self, body: bytes) -> web.StreamResponse | None:
        """Forward a removal to the leader, which alone knows what consumers have leased. Returns None on the leader."""
        proxy = self.context.leader_proxy
        if proxy is None or self.access.forwarded or self.context.node.leads:
            return None
        response = await proxy.forward(self, body)
        # A local read at this node must not return the removed events. If waiting fails, the leader's answer holds.
        with suppress(ShoalError):
            await self.store.read_barrier("leader")
        return response

    async def refuse_body(self, what: str) -> None:
        """Raise InvalidRequest if the request has a body. `what` names the request in the message."""
        if await self.body():
            raise InvalidRequest(f"{what} must not have a body", pointer="")

    def header(self, name: str) -> str | None:
        """The value of a header. Raises InvalidRequest if it is given more than once."""
        values = self.request.headers.getall(name, [])
        if len(values) > 1:
            raise InvalidRequest(f"the header {name} is given twice", pointer=name)
        return values[0].strip() if values else None

    @property
    def head_only(self) -> bool:
        """Whether this is a HEAD request. Such a request must not lease events or change any state."""
        return self.request.method == "HEAD"

    def complete(self, response: web.StreamResponse) -> None:
        """Add any missing `Shoal-Request-Id`, `Shoal-History`, `Vary` and CORS headers.

        Does nothing if the response has already started.
        """
        if response.prepared:
            return
        headers = response.headers
        route = self.route
        headers.update(echoed(self.request.headers))
        if route.names_store and HISTORY not in headers and self.store_name in self.context.node.stores:
            headers[HISTORY] = self.store.history
        if route.varies and "Accept" not in headers.getall(hdrs.VARY, ()):
            headers.add(hdrs.VARY, "Accept")
        self.context.browsers.add_cors_headers(self.request, response)

    def streaming_response(
        self, media: str, *, status: int = 200, headers: Mapping[str, str] | None = None
    ) -> web.StreamResponse:
        """Returns a streaming response."""
        response = web.StreamResponse(status=status, headers={"Content-Type": media, **(headers or {})})
        self.complete(response)
        return response

    async def send(self, response: pacing.LargeResponse) -> None:
        """Send a large response, or only its head for a HEAD request. Raises the errors of `LargeResponse.send`."""
        self.complete(response)
        await response.send(self.request, self.share)

    def respond(
        self, value: Any, *, status: int = 200, headers: Mapping[str, str] | None = None
    ) -> web.Response:
        """A response with `value`, encoded in the negotiated media type."""
        response = web.Response(status=status, body=self.encoded(value), headers={"Content-Type": self.media})
        if headers:
            response.headers.update(headers)
        return response

    def respond_with_data(
        self, value: Any, *, headers: Mapping[str, str] | None = None
    ) -> web.StreamResponse:
        """Like `respond`, but for store data. A large response is sent in parts. Raises TooBusy."""
        return self.respond_with_bytes(self.encoded(value), self.media, headers)

    def respond_with_bytes(
        self, body: bytes, content_type: str, headers: Mapping[str, str] | None = None
    ) -> web.StreamResponse:
        """Like `respond_with_data`, for a body that is already encoded."""
        described = self.context.response_headers(self.store) | {
            "Content-Type": content_type,
            **(headers or {}),
        }
        if len(body) > pacing.LARGE_BYTES:
            if not self.reads.hold(len(body)):
                # For a read, the service waits for this much memory, and then runs the handler again.
                raise pacing.ResponseDropped(2 * len(body))
            return pacing.LargeResponse(body, described)
        return web.Response(body=body, headers=described)

    def encoded(self, value: Any) -> bytes:
        """Encode `value` in the negotiated media type."""
        if self.media == JSON:
            return _encode_json(value)
        if self.media == STORED:
            return msgspec.msgpack.encode(value)
        import cbor2

        plain = msgspec.to_builtins(value, builtin_types=(bytes, Decimal, LazyValue))
        return cbor2.dumps(plain, default=lambda encoder, lazy: encoder.encode(lazy.decoded()))
