"""Handles a request: finds its route, checks access, ids and parameters, and calls the handler."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Mapping
from itertools import chain
from typing import Any, Final

import msgspec
from aiohttp import web

from shoal.base.address import is_loopback, split_address
from shoal.config import Config, valid_store_name
from shoal.errors import ConfigError, InvalidRequest, ShoalError
from shoal.http import openapi
from shoal.http.page import PAGE_PATH, page_file
from shoal.http.protocol import negotiation, params, preconditions, problems
from shoal.http.protocol.auth import ACCESS, EVERYTHING, Authenticator, Tokens, decode_access
from shoal.http.protocol.connections import Connection
from shoal.http.protocol.context import HISTORY, Call, Context, ServedCluster, ServedNode
from shoal.http.protocol.pacing import Paced
from shoal.http.protocol.params import ReadQuery
from shoal.http.protocol.routing import SLASH_HINT, Route, Router, request_target
from shoal.http.routes.admin import alarms, backup, cluster, cluster_time, connectors, diagnostics, operations
from shoal.http.routes.devices import board_agent, microcontrollers, mip
from shoal.http.routes.store import (
    append,
    causation,
    copies,
    events,
    export,
    influxdb,
    retention,
    scavenging,
    series_and_related,
    snapshots,
    stores,
    streams,
    subscriptions,
    time_corrections,
)
from shoal.http.single_node import SingleNode
from shoal.model.encoding.names import check_subscription_name
from shoal.model.machine.payload import check_stream_id
from shoal.store.local import LocalStore
from shoal.types import MAX_VERSION

ROUTES: Final[tuple[Route[Any], ...]] = tuple(
    chain(
        streams.ROUTES,
        append.ROUTES,
        copies.ROUTES,
        events.ROUTES,
        causation.ROUTES,
        export.ROUTES,
        series_and_related.ROUTES,
        snapshots.ROUTES,
        scavenging.ROUTES,
        retention.ROUTES,
        alarms.ROUTES,
        connectors.ROUTES,
        subscriptions.ROUTES,
        stores.ROUTES,
        cluster.ROUTES,
        cluster_time.ROUTES,
        time_corrections.ROUTES,
        backup.ROUTES,
        board_agent.ROUTES,
        microcontrollers.ROUTES,
        mip.ROUTES,
        diagnostics.ROUTES,
        operations.ROUTES,
    )
)

_READING: Final = frozenset({operations.health, operations.metrics, operations.openapi, operations.verify})
"""Read-only handlers that take no `ReadQuery`. Like other reads, they are cancelled if the client disconnects."""

_log = logging.getLogger(__name__)


class Service:
    """Handles the HTTP requests to a node. `cluster` is None if the node is not in a cluster."""

    def __init__(
        self,
        node: ServedNode,
        config: Config,
        tokens: Tokens,
        *,
        now_ms: Callable[[], int],
        cluster: ServedCluster | None = None,
    ) -> None:
        host, _ = split_address(config.listen)
        authenticator = Authenticator(tokens, needs_tokens=not is_loopback(host))
        self.context = Context(node, cluster or SingleNode(node), config, authenticator, now_ms)
        self.context.openapi = functools.cache(lambda: openapi.document(ROUTES, config.limits))
        self._router = Router(ROUTES)
        self._influx = influxdb.InfluxApi(self.context, now_ms)
        self._defaults: dict[type[msgspec.Struct], msgspec.Struct] = {}
        self._limits = config.limits

    async def handle_forwarded(self, request: web.BaseRequest) -> web.StreamResponse:
        """Return the response to a request that another member has forwarded."""
        return await self.handle(request, forwarded=True)

    async def handle(self, request: web.BaseRequest, *, forwarded: bool = False) -> web.StreamResponse:
        """Return the response to a request. Errors are problem documents, except on InfluxDB's paths."""
        path = ""
        call: Call | None = None
        browsers = self.context.browsers
        try:
            if (allowed := browsers.preflight(request)) is not None:
                browsers.share(request, allowed)
                return allowed
            path, _, query = request_target(request.raw_path).partition("?")
            if self.context.config.http.page and PAGE_PATH.fullmatch(path):
                response: web.StreamResponse = await page_file(self.context, request, path)
            elif path in influxdb.METHODS and not forwarded:
                response = await self._influx.handle(request, path, query)
            else:
                route, raw_ids = self._router.find(request.method, path)
                call = await self._admit(request, route, raw_ids, forwarded=forwarded)
                response = await self._respond(call, route, query, forwarded=forwarded)
        except ShoalError as error:
            # A ConfigError is not logged here, because the authenticator has already logged it.
            if problems.status_of(error) == 500 and not isinstance(error, ConfigError):
                _log.error("%s %s failed", request.method, path, exc_info=error)
            elif request.writer.output_size > 0:
                _log.warning("the response to %s %s is truncated: %s", request.method, path, error)
            if request.writer.output_size > 0:
                raise ConnectionResetError("the response is truncated") from error
            if path in influxdb.METHODS:
                response = influxdb.error_response(path, error)
            else:
                response = problems.respond(error, preconditions.status_of(request, error))
        if call is not None:
            call.complete(response)
        else:
            browsers.share(request, response)
        self.context.requests[response.status] += 1
        return response

    async def _admit(
        self, request: web.BaseRequest, route: Route[Any], raw_ids: Mapping[str, str], *, forwarded: bool
    ) -> Call:
        """Authorize a request, and decode the ids in its path. Raises Unauthorized, Forbidden, InvalidRequest."""
        access, context = EVERYTHING, self.context
        if forwarded:
            access = decode_access(request.headers.get(ACCESS, ""))
        else:
            if await context.authenticator.allows_anyone():
                context.browsers.check(request)
            if route.role is not None:
                access = await context.authenticator.authorize(
                    route.role, request.headers.get("Authorization")
                )
        call = Call(self.context, request, route, self._ids(raw_ids), access)
        if "stream_id" in raw_ids:
            access.check(call.stream_id)
        elif route.all_streams:
            access.check_unlimited("this")
        return call

    async def _respond(
        self, call: Call, route: Route[Any], raw_query: str, *, forwarded: bool
    ) -> web.StreamResponse:
        context, request = self.context, call.request
        preconditions.check_known(request, route.headers)
        if route.by_leader and context.leader_proxy is not None and not (forwarded or context.node.leads):
            return await context.leader_proxy.forward(call)
        query = params.parse(route.query, raw_query) if raw_query else self._default(route.query)
        if isinstance(request.protocol, Connection) and _only_reads(route, query):
            request.protocol.cancel_if_lost()
        local = isinstance(query, ReadQuery) and query.consistency == "local"
        if route.names_store and not local and call.store_name not in context.node.stores:
            await context.node.await_store(call.store_name)
        history = getattr(query, "history", None)
        if route.of_store and (history is not None or HISTORY in request.headers):
            await _require_history(call, history)
        if isinstance(query, ReadQuery):
            await _wait_until_readable(call.store, query)
            if bounds := params.time_bounds(query):
                await call.check_bounds(bounds)
        if route.offers:
            call.media = negotiation.response_type(request.headers.get("Accept"), route.offers)
        response = await route.handler(call, query)
        # Send a large response only after its handler has returned, so that the handler's objects are freed first.
        if isinstance(response, Paced):
            await call.send(response)
        return response

    def _default(self, struct: type[msgspec.Struct]) -> msgspec.Struct:
        """Return an instance of `struct` with all defaults. Raises InvalidRequest if it has a required field."""
        found = self._defaults.get(struct)
        if found is None:
            found = self._defaults[struct] = params.parse(struct, "")
        return found

    def _ids(self, raw_ids: Mapping[str, str]) -> dict[str, str]:
        """Decode and validate the ids in a path. Raises InvalidRequest."""
        ids = {}
        for name, raw in raw_ids.items():
            value = ids[name] = params.unquote(raw, name)
            if name == "stream_id":
                check_stream_id(value, self._limits)
            elif name == "version":
                _check_version(value)
            elif name == "name":
                check_subscription_name(value, self._limits)
            elif name == "store" and not valid_store_name(value):
                raise InvalidRequest(
                    "a store name must be 1 to 64 letters, digits, '_', '.' or '-', not beginning with '.' or '-'",
                    pointer="store",
                )
        return ids


def _only_reads(route: Route[Any], query: msgspec.Struct) -> bool:
    """Return whether a request is read-only, and so may be cancelled at any point. Writes are never cancelled."""
    return isinstance(query, ReadQuery) or route.handler in _READING


async def _require_history(call: Call, in_query: str | None) -> None:
    """Raise OtherHistory if the history id in the request's header or query differs from the store's history id."""
    for history in (call.header(HISTORY), in_query):
        if history is not None:
            await call.store.require_history(history)


async def _wait_until_readable(store: LocalStore, query: ReadQuery) -> None:
    """Wait until the store on this node is as up to date as the read requires. Raises NoLeader, Timeout."""
    if query.wait_for is not None:
        await store.wait_for(query.wait_for, query.wait_ms)
    await store.read_barrier(query.consistency)


def _check_version(text: str) -> None:
    try:
        version = params.whole("version", text)
    except InvalidRequest as error:
        raise InvalidRequest(error.detail + SLASH_HINT, pointer="version") from error
    if not 0 <= version <= MAX_VERSION:
        raise InvalidRequest(f"version must be from 0 to {MAX_VERSION}", pointer="version")
