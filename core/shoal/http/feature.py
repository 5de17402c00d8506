"""The interface between the core and a feature, such as alarms. It is internal, and may change in any release.

`shoal.server.features` lists the features. The core knows them only through this module.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import ClassVar, Literal, Protocol

from aiohttp import web

from shoal.base.findings import Finding
from shoal.errors import ShoalError
from shoal.http.protocol.auth import Access
from shoal.http.protocol.budget import Share
from shoal.http.protocol.context import Call, Context
from shoal.http.protocol.routing import Operations, Route
from shoal.observe.metrics import Metric
from shoal.store.leader_work import LeaderNode, Outages

Section = Literal["reading", "managing", "operating"]
"""The sections of the HTTP API that features add to: reading a store, managing a store, and operating a node."""


class OtherPaths(Protocol):
    """Paths that follow other conventions than shoal's API. Their handler must check methods and access itself."""

    def matches(self, path: str) -> bool: ...
    async def handle(
        self, request: web.BaseRequest, path: str, raw_query: str, share: Share, /
    ) -> web.Response:
        """Respond to a request for a path that matches. Raises ShoalError."""

    def error_response(self, path: str, error: ShoalError) -> web.Response | None:
        """Return the response for an error, or None to send shoal's usual problem document."""


class LeaderWork(Protocol):
    """Background work that only the leader does. `wake` is called whenever the leader may have changed."""

    def wake(self) -> None: ...
    async def run(self) -> None: ...
    async def close(self) -> None: ...


class Host(Protocol):
    """What the server offers to the background work of a feature."""

    @property
    def node(self) -> LeaderNode: ...
    @property
    def outages(self) -> Outages: ...
    async def probe_disk(self) -> None:
        """Return when the disk has responded to a read. Raises OSError."""

    def start_task(self, name: str, run: Callable[[], Awaitable[None]]) -> None:
        """Run a task until the server stops, and restart it if it fails."""

    def start_leader_work(self, name: str, work: LeaderWork) -> None:
        """Like `start_task`. The work is closed after the last request of a client, in reverse order of starting."""


class Feature:
    """A part of the server that the event store does not need. A subclass overrides only what it has.

    Each server creates one instance, and then calls `start` and `listening`.
    """

    routes: ClassVar[Sequence[Route[Call]]] = ()
    section: ClassVar[Section] = "managing"
    """The section of the OpenAPI document at whose end the routes stand."""
    metrics: ClassVar[Mapping[str, Metric]] = {}
    """The metrics that `stats` may report. Nothing else may declare them."""
    other_operations: ClassVar[Operations] = {}
    """What the OpenAPI document says about `other_paths`."""

    def __init__(self, context: Context) -> None:
        self.context = context

    def other_paths(self) -> OtherPaths | None:
        """Return the handler of the paths that are not routes. It is called once."""
        return None

    async def admits_plain(self, _request: web.BaseRequest, _path: str, _raw_query: str, /) -> bool:
        """Return whether a node with HTTPS serves this request from the network unencrypted. Raises ShoalError."""
        return False

    def start(self, host: Host) -> None:
        """Start background work. The node is open, and no request of a client has arrived yet."""

    def listening(self, host: Host, urls: Sequence[str]) -> None:
        """Start the background work that needs the URLs at which the server now listens."""

    async def node_failed(self, _error: BaseException, /) -> Awaitable[None] | None:
        """React briefly before a failed node closes. The process waits for what this returns before it exits."""
        return None

    async def stats(self, _access: Access, /) -> Mapping[str, float]:
        """Return the values of the metrics that a token may see, with keys of the form `name:label:label`."""
        return {}

    async def findings(self, _access: Access, /) -> Sequence[Finding]:
        """Return the feature's problems that a token may see. Every scrape asks, so this must be cheap."""
        return ()
