"""The routes that make backups."""

from __future__ import annotations

from contextlib import aclosing
from itertools import islice
from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from shoal.errors import NoLeader, NoQuorum, ShuttingDown, Timeout, Unavailable
from shoal.http.formats.ndjson import telling_of_damage
from shoal.http.protocol import negotiation
from shoal.http.protocol.context import BackupSource, Call
from shoal.http.protocol.interruption import Interruptible
from shoal.http.protocol.pacing import LargeResponse
from shoal.http.protocol.params import NoQuery, ReadConsistency
from shoal.http.protocol.routing import Body, Response, RouteTable
from shoal.model.backup_rounds import Cursor, FolderFacts


class BackupQuery(msgspec.Struct, frozen=True):
    """Returns a full backup. If `since` identifies an earlier backup, returns only the data added after it."""

    since: (
        Annotated[
            str, Meta(description="The base of an incremental backup, as `shoal backup` identifies it.")
        ]
        | None
    ) = None
    consistency: ReadConsistency = "linearizable"
    reports: Annotated[bool, Meta(description="The backup counts only after `POST /v1/backup/made`.")] = False


class ChangesQuery(Cursor, frozen=True):
    """The last log entry that a directory of backups holds, as the name of its last file gives it."""

    consistency: ReadConsistency = "linearizable"
    last_index: Annotated[int, Meta(ge=0, le=2**62, description="The folder's last log entry.")] = 0
    made_us: Annotated[int, Meta(ge=0, le=2**57, description="When the folder was last written.")] = 0
    members: Annotated[int, Meta(ge=0, le=2**32, description="The members in its last backup.")] = 0
    is_unreported: Annotated[bool, Meta(description="Report the folder if a fork has left it behind.")] = (
        False
    )


class BackupMade(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """With `every_ms`, the node expects further backups at that interval. With 0, it expects no more."""

    every_ms: Annotated[int, Meta(ge=0, le=2**40)] | None = None
    busy: Annotated[bool, Meta(description="Nothing new is stored, but a long round is advancing.")] = False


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
    with Interruptible(is_long=True):
        return await _send(call, query)


@ROUTES.add(
    "GET",
    "/v1/backup/changes",
    "admin",
    "Get what a directory of backups lacks",
    Response("The changes, for `shoal backup DIR`", bytes, (negotiation.BINARY,)),
    problems=(NoLeader, NoQuorum, ShuttingDown, Timeout),
    of_store=False,
    all_streams=True,
)
async def backup_changes(call: Call, query: ChangesQuery) -> web.StreamResponse:
    """Respond with the next log entries, without tokens and secrets."""
    # This call only serves to refuse the request on a node that has no data on disk.
    _maker(call)
    await _catch_up(call, query)
    folder = FolderFacts(query.last_index, query.made_us, query.members, query.is_unreported)
    body = msgspec.msgpack.encode(await call.context.node.jobs.backups.changes(query, folder))
    return LargeResponse(body, {"Content-Type": negotiation.BINARY, "Cache-Control": "no-store"})


@ROUTES.add(
    "POST",
    "/v1/backup/made",
    "admin",
    "Report that a backup is stored",
    Response("The report is noted", BackupMade),
    Body(BackupMade),
    problems=(NoLeader, NoQuorum, ShuttingDown, Timeout),
    of_store=False,
    all_streams=True,
)
async def backup_made(call: Call, query: NoQuery) -> web.StreamResponse:
    """Set `last_backup_at` in this node's health."""
    made = await call.decoded(BackupMade)
    await call.context.node.jobs.backups.reported(made.every_ms, is_busy=made.busy)
    return call.respond(made)


def _maker(call: Call) -> BackupSource:
    if call.context.backups is None:
        raise Unavailable("this node stores no data on disk, so there is nothing to back up")
    return call.context.backups


async def _catch_up(call: Call, query: BackupQuery | ChangesQuery) -> None:
    """Wait until this node is as up to date as `query.consistency` demands."""

    # A log in JetStream that is full or lost can confirm no read, but a backup is needed most then. `has_all_entries`
    # says that the log is in such a state, and has nothing that this node lacks. The wait is then left out, unless the
    # caller has asked for a consistency explicitly.
    def may_skip() -> bool:
        is_default = "consistency" not in call.request.query
        return is_default and bool(call.context.cluster.view().get("has_all_entries"))

    # All stores share one log, so a read barrier on one store covers every store.
    for store in islice(call.context.node.stores.values(), 0 if may_skip() else 1):
        try:
            await store.read_barrier(query.consistency)
        except Unavailable:
            # The node may have learned of that state only during the wait.
            if not may_skip():
                raise


async def _send(call: Call, query: BackupQuery) -> web.StreamResponse:
    maker = _maker(call)
    await _catch_up(call, query)
    response = call.streaming_response(negotiation.BINARY, headers={"Cache-Control": "no-store"})
    if call.head_only:
        return response
    async with (
        # Once the status is sent, damage can be reported only in the body, as a line of JSON after the binary data.
        telling_of_damage(response, lambda line: b"\n" + line),
        aclosing(maker.parts(query.since)) as parts,
    ):
        async for part in parts:
            # Only the first call sends the headers. Until then, an error can still get a response with its own status.
            await response.prepare(call.request)
            await response.write(part)
        if not query.reports:
            await call.context.node.jobs.backups.reported(None, is_busy=False)
    await response.write_eof()
    return response
