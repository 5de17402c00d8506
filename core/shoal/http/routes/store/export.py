"""The route that exports events in the format of `shoal.export_file`."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import Final, Literal

from aiohttp import web

from shoal.errors import ShuttingDown, TooBusy
from shoal.export_file import Writer, compression_of
from shoal.http.protocol import cancellation, negotiation
from shoal.http.protocol.context import Call
from shoal.http.protocol.pacing import write_parts
from shoal.http.protocol.params import Pattern, ReadQuery, Since, Texts, Until
from shoal.http.protocol.routing import Response, RouteTable
from shoal.http.routes.store.events import confined
from shoal.store.transfer.exporting import Export
from shoal.types import EventFilter

EXPORTS_AT_ONCE: Final = 4
"""The limit on concurrent exports. Each export holds one page of events in memory."""

_MEDIA: Final = {
    "jsonl": negotiation.NDJSON,
    "jsonl.zst": "application/zstd",
    "jsonl.lz4": "application/x-lz4",
}


class ExportQuery(ReadQuery, frozen=True, kw_only=True):
    """Returns the same file as `shoal export`. The file is complete only if it has its closing line.

    Without `format`, the `Accept` header chooses the compression.
    """

    format: Literal["jsonl", "jsonl.zst", "jsonl.lz4"] | None = None
    stream_pattern: Pattern | None = None
    types: Texts | None = None
    since: Since | None = None
    until: Until | None = None


ROUTES: Final = RouteTable()


@ROUTES.add(
    "GET",
    "/export",
    "read",
    "Export events as a file",
    Response("A file for `shoal import`", bytes, tuple(_MEDIA.values())),
    problems=(TooBusy, ShuttingDown),
)
async def export(call: Call, query: ExportQuery) -> web.StreamResponse:
    """Stream the selected events as an export file.

    On a failure, the connection is closed before the file's final line, which shows that the file is incomplete.
    """
    context = call.context
    if context.exports >= EXPORTS_AT_ONCE:
        raise TooBusy(f"{EXPORTS_AT_ONCE} exports are running: try again when one has finished")
    context.exports += 1
    try:
        response = await cancellation.run(call, _send(call, query), None)
    finally:
        context.exports -= 1
    if response is None:
        raise ShuttingDown("the node is shutting down: request the export again after it has restarted")
    return response


async def _send(call: Call, query: ExportQuery) -> web.StreamResponse:
    selection = EventFilter(
        types=query.types or (),
        stream_pattern=query.stream_pattern,
        since=query.since,
        until=query.until,
    )
    source = Export(call.store, confined(call, selection), "local")
    accepted = next(suffix for suffix, media in _MEDIA.items() if media == call.media)
    suffix = query.format or accepted
    name = f"{call.store.name}.{suffix}"
    writer = Writer(await source.start(), compression_of(name))
    first = await asyncio.to_thread(
        writer.encode, ()
    )  # a missing compression library raises here, before the HTTP status is sent
    headers = {"Cache-Control": "no-store", "Content-Disposition": f'attachment; filename="{name}"'}
    response = call.streaming_response(
        _MEDIA[suffix], headers=headers | call.context.response_headers(call.store)
    )
    if call.head_only:
        return response
    await response.prepare(call.request)
    await response.write(first)
    async with aclosing(source.pages()) as pages:
        async for items in pages:
            await write_parts(response, await asyncio.to_thread(writer.encode, items))
    await response.write_eof(writer.end())
    return response
