"""Routes for remote diagnosis: a token's rights, disk wear, certificates and the log."""

from __future__ import annotations

import asyncio
from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from shoal.http.protocol.context import Call
from shoal.http.protocol.params import NoQuery
from shoal.http.protocol.routing import Response, RouteTable
from shoal.model.machine.token_levels import role_name
from shoal.observe.recent_log import LogLine
from shoal.observe.wear import Wear
from shoal.security.certificate_summary import CertificateSummary
from shoal.security.tokens import Role
from shoal.types import MAX_VERSION, timestamp


class Rights(msgspec.Struct, frozen=True):
    """The role, name and stream patterns of the request's token. An empty list of patterns means all streams."""

    role: Role
    streams: tuple[str, ...]
    name: str | None


class BoardDetails(msgspec.Struct, frozen=True):
    """The size of the journal and databases (`data_bytes`), the disk wear and the certificates of a board.

    `firmware` is true if the board runs shoal's firmware and so serves `/v1/device`. `verified_at` is when the
    monthly check of the databases last finished, or null if it never has. `/v1/health` reports what it found.
    """

    firmware: bool
    data_bytes: int
    wear: Wear
    certificates: list[CertificateSummary]
    verified_at: str | None = None


class LinesQuery(msgspec.Struct, frozen=True):
    """Selects the log lines to return."""

    after: Annotated[
        int,
        Meta(
            ge=0, le=MAX_VERSION, description="The number of the last log line that the client has received."
        ),
    ] = 0


class LogLines(msgspec.Struct, frozen=True):
    """Up to 200 log lines, oldest first."""

    lines: list[LogLine]


ROUTES: Final = RouteTable(of_store=False)


@ROUTES.add(
    "GET", "/v1/access", "read", "Get the token's permissions", Response("The token's rights", Rights)
)
async def access(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with the token's permissions. On a node without tokens, everybody is an administrator."""
    token = call.access.token
    if token is None:
        return call.respond(Rights("admin", (), None))
    return call.respond(Rights(role_name(token.role, call.context.level), token.streams, token.name or None))


@ROUTES.add(
    "GET",
    "/v1/board",
    "read",
    "Get data size, disk wear and certificates of the board",
    Response("The board", BoardDetails),
    all_streams=True,
)
async def board(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with the size of the data, the wear of the disk, and the certificates in use."""
    config = call.context.config
    diagnostics = call.context.diagnostics
    stats = call.context.node.stats()
    databases = sum(size for name, size in stats.items() if name.startswith("database_bytes:"))
    journal = stats.get("journal_segments", 0) * config.storage.segment_bytes
    verified_us = call.context.node.jobs.verified_us
    return call.respond(
        BoardDetails(
            firmware=config.agent_socket is not None,
            data_bytes=int(journal + databases),
            wear=diagnostics.wear.read(int(stats.get("event_bytes_total", 0))),
            certificates=await asyncio.to_thread(diagnostics.summarize_certificates),
            verified_at=None if verified_us is None else timestamp(verified_us),
        )
    )


@ROUTES.add(
    "GET",
    "/v1/log",
    "admin",
    "Get the last lines of the log",
    Response("The lines", LogLines),
    all_streams=True,
)
async def log(call: Call, query: LinesQuery) -> web.StreamResponse:
    """Respond with the process's recent log lines. If `after` is beyond the last line, all retained lines are sent."""
    return call.respond(LogLines(call.context.diagnostics.log.after(query.after)))
