"""The route that makes a backup."""

from __future__ import annotations

from contextlib import aclosing
from itertools import islice
from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from shoal.errors import NoLeader, NoQuorum, ShuttingDown, Timeout, Unavailable
from shoal.http.formats.ndjson import telling_of_damage
from shoal.http.protocol import cancellation, negotiation
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import ReadConsistency
from shoal.http.protocol.routing import Response, RouteTable


class BackupQuery(msgspec.Struct, frozen=True):
    """Returns a full backup. If `since` identifies an earlier backup, returns only the data added after it."""

    since: (
        Annotated[
            str, Meta(description="The base of an incremental backup, as `shoal backup` identifies it.")
        ]
        | None
    ) = None
    consistency: ReadConsistency = "linearizable"


ROUTES: Final = RouteTable()


@ROUTES.add(
    "GET",
    "/v1/backup",
    "admin",
    "Back up all stores",
    Response("A backup file", bytes, (negotiation.BINARY,)),
    problems=(NoLeader, NoQuorum, ShuttingDown, Timeout),
    of_store=False,
    all_streams=True,
)
async def backup(call: Call, query: BackupQuery) -> web.StreamResponse:
    """Stream a backup file as it is created. The file ends with a digest, so that truncation is detected."""
    response = await cancellation.run(call, _send(call, query), None)
    if response is None:
        raise ShuttingDown("the node is shutting down: request the backup again after it has restarted")
    return response


async def _catch_up(call: Call, query: BackupQuery) -> None:
    """Wait for the read barrier. By default, do without it if a log in JetStream is full or lost.

    A backup is needed most then, and the node has every entry that it can get.
    """

    def may_skip() -> bool:
        is_default = "consistency" not in call.request.query
        return is_default and bool(call.context.cluster.view().get("has_all_entries"))

    # All stores share one log, so a read barrier on one store covers every store.
    for store in islice(call.context.node.stores.values(), 0 if may_skip() else 1):
        try:
            await store.read_barrier(query.consistency)
        except Unavailable:
            if not may_skip():
                raise


async def _send(call: Call, query: BackupQuery) -> web.StreamResponse:
    maker = call.context.backups
    if maker is None:
        raise Unavailable("this node stores no data on disk, so there is nothing to back up")
    await _catch_up(call, query)
    response = call.streaming_response(negotiation.BINARY, headers={"Cache-Control": "no-store"})
    if call.head_only:
        return response
    async with (
        telling_of_damage(response, lambda line: b"\n" + line),
        aclosing(maker.parts(query.since)) as parts,
    ):
        async for part in parts:
            await response.prepare(call.request)
            await response.write(part)
    await response.write_eof()
    return response
