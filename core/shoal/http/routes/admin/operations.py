"""Routes for operators: liveness, readiness, metrics, versions, board health and data verification."""

from __future__ import annotations

import asyncio
import math
import platform
import time
from collections import Counter
from functools import partial
from typing import Annotated, Any, Final

import msgspec
from aiohttp import web
from msgspec import Meta

import shoal
from shoal.accel.native import Implementation, implementations
from shoal.base.findings import one_per_cause
from shoal.errors import NoLeader, NoQuorum, ShuttingDown, StorageError, Unavailable
from shoal.http.board_health import BoardClock, Health, read_health, worst_level
from shoal.http.findings import collect
from shoal.http.protocol import negotiation
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import NoQuery
from shoal.http.protocol.routing import Response, RouteTable
from shoal.model.capabilities import REPLICATING
from shoal.observe.cluster_view import NatsReplicas
from shoal.observe.metrics import MetricSet
from shoal.observe.released_texts import as_problems
from shoal.types import JSON, Limits, timestamp


class Readiness(msgspec.Struct, frozen=True):
    """Succeeds if the node can serve requests and meets the conditions that the query parameters set."""

    leader: Annotated[bool, Meta(description="The node must be the leader.")] = False
    lag_ms: (
        Annotated[
            int,
            Meta(ge=0, le=86_400_000, description="How many milliseconds the node may be behind the leader."),
        ]
        | None
    ) = None


class Alive(msgspec.Struct, frozen=True, omit_defaults=True):
    """The process is running. On a cluster node, `peer_port` is the port on which it listens for other nodes."""

    status: str
    peer_port: int | None = None


class Ready(msgspec.Struct, frozen=True):
    """The node serves requests. If `disk_full` is true, it serves reads and deletes, but refuses appends."""

    status: str
    role: str
    lag_ms: int
    disk_full: bool


class Info(msgspec.Struct, frozen=True):
    """The node's software versions, identity, limits and stores, and the peers discovered on the network.

    `stores` is empty for tokens that are limited to some streams.
    `acceleration` says for each module of `shoal.accel` whether its native or its Python version runs.
    """

    version: str
    api: str
    python: str
    node: dict[str, Any]
    stores: list[str]
    limits: Limits
    peers: list[dict[str, Any]]
    acceleration: dict[str, Implementation]


class VerificationProblem(msgspec.Struct, frozen=True):
    """Damage that a verification found: `where` it is, and `what` is wrong."""

    where: str
    what: str


class Verification(msgspec.Struct, frozen=True):
    """The number of items checked, and the first thousand problems found. `ok` is true if there are no problems."""

    ok: bool
    stores: int
    streams: int
    events: int
    snapshots: int
    problems: list[VerificationProblem]
    subscriptions: int


ROUTES: Final = RouteTable(of_store=False)


@ROUTES.add(
    "GET", "/livez", None, "Check that the process is running", Response("The process is running", Alive)
)
async def livez(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with success as long as the process is running."""
    response = call.respond(Alive("alive", call.context.cluster.peer_port))
    if call.context.node.waits_for_link:
        response.headers[REPLICATING] = "true"
    return response


@ROUTES.add(
    "GET",
    "/readyz",
    None,
    "Check that the node can serve requests",
    Response("The node is ready", Ready),
    problems=(NoLeader, NoQuorum, ShuttingDown, StorageError),
)
async def readyz(call: Call, query: Readiness) -> web.StreamResponse:
    """Respond with success if the node can serve requests and the given conditions hold."""
    context = call.context
    if context.closing.is_set():
        raise ShuttingDown("the node is shutting down")
    if context.node.failed.done():
        raise StorageError("the storage failed, and the node is stopping")
    if (obstacle := context.cluster.why_unavailable()) is not None:
        raise obstacle
    if (unusable := await context.authenticator.file_error()) is not None:
        raise Unavailable(unusable.detail)
    info = context.node.info()
    role = str(info["role"])
    lag_ms = context.cluster.lag_ms
    if query.leader and role != "leader":
        raise NoLeader(f"this node is a {role}, not the leader", role=role)
    if query.lag_ms is not None and lag_ms > query.lag_ms:
        raise Unavailable(f"this node lags by {lag_ms} ms", lag_ms=lag_ms)
    return call.respond(Ready("ready", role, lag_ms, bool(info.get("disk_full"))))


@ROUTES.add(
    "GET",
    "/metrics",
    "read",
    "Get metrics for Prometheus",
    Response("Metrics", str, (negotiation.TEXT, negotiation.OPEN_METRICS)),
)
async def metrics(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with metrics for Prometheus. A token that is limited to some streams gets only node metrics."""
    context = call.context
    await context.node.count_lags()
    of_features = [MetricSet(each.metrics, await each.stats(call.access)) for each in context.reporters]
    # One series always exists, so that a node without problems differs from one without this metric.
    problems = Counter({"problems:damage:critical": 0})
    problems.update(f"problems:{each.kind}:{each.level}" for each in await collect(context, call.access))
    days = context.node.jobs.days_until_full
    render = partial(
        context.metrics.render,
        # The values are read on the event loop, so that they are consistent.
        {**context.stats(), **problems, "disk_full_in_seconds": math.inf if days is None else days * 86_400},
        *of_features,
        open_metrics=call.media == negotiation.OPEN_METRICS,
        names=not call.access.patterns,
    )
    page, content_type = await asyncio.to_thread(render)
    return web.Response(body=page, headers={"Content-Type": content_type})


@ROUTES.add(
    "GET", "/v1/info", "read", "Get versions, identity and limits of the node", Response("The node", Info)
)
async def info(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with versions, identity, limits, stores, and the nodes discovered on the network."""
    context = call.context
    return call.respond(
        Info(
            version=shoal.__version__,
            api="v1",
            python=platform.python_version(),
            node=context.node.info(),
            stores=[] if call.access.patterns else sorted(context.node.stores),
            limits=context.limits,
            peers=context.peers(),
            acceleration=implementations(),
        )
    )


@ROUTES.add(
    "GET", "/v1/health", "read", "Get the health of the board", Response("The board's health", Health)
)
async def health(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with memory, disk, load, temperatures and clock of the board."""
    context = call.context
    clock = BoardClock(**context.node.info().get("clock", {}))
    found = await asyncio.to_thread(read_health, context.config.data_dir, time.time())
    view = context.cluster.view()
    conflict = view.get("conflict", "")
    nats = msgspec.convert(view.get("nats"), NatsReplicas | None)
    findings = await collect(context, call.access, found)
    backup_us = context.node.jobs.backups.last_us
    return call.respond(
        msgspec.structs.replace(
            found,
            level=worst_level(found.level, findings),
            clock=clock,
            conflict=conflict,
            problems=as_problems(findings),
            nats=nats,
            days_until_full=context.node.jobs.days_until_full,
            findings=tuple(one_per_cause(findings)),
            last_backup_at=None if backup_us is None else timestamp(backup_us),
        )
    )


@ROUTES.add(
    "POST",
    "/v1/verify",
    "admin",
    "Check all stored data for damage",
    Response("The result, which says whether any data is damaged", Verification),
    all_streams=True,
    interruptible=True,
)
async def verify(call: Call, query: NoQuery) -> web.StreamResponse:
    """Check all stored data against its checksums. Reads and appends continue meanwhile."""
    await call.refuse_body("a verify request")
    found = await call.context.node.verify()
    problems = [VerificationProblem(problem.where, problem.what) for problem in found.problems]
    counts = found.stores, found.streams, found.events, found.snapshots
    return call.respond(Verification(not problems, *counts, problems, found.subscriptions))


@ROUTES.add(
    "GET",
    "/openapi.json",
    None,
    "Get this document",
    Response("An OpenAPI 3.1 document", dict[str, Any], (JSON,)),
)
async def openapi(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with the OpenAPI document."""
    return web.Response(body=await asyncio.to_thread(call.context.openapi), content_type=JSON)
