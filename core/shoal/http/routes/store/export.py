"""The route that exports events in the format of `shoal.store.transfer.export_file`."""

# An export can be far larger than the memory, so it is read, encoded and sent page by page. All requests draw on one
# memory budget, and `call.share` is the part that this request holds. `share.grow(n)` waits until it has n bytes, and
# `share.keep(n)` sets it to n at once. `call.reads` grows that same share before each read of the database.

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING, Annotated, Final, Literal

import msgspec
from aiohttp import web

from shoal.errors import BodyTooLarge, ShuttingDown, TooBusy, Unavailable
from shoal.http.formats.ndjson import telling_of_damage
from shoal.http.protocol import negotiation
from shoal.http.protocol.context import Call
from shoal.http.protocol.interruption import Interruptible
from shoal.http.protocol.pacing import STREAMED_PAGE_BYTES, write_parts
from shoal.http.protocol.params import Pattern, ReadQuery, Since, Text, Texts, Until
from shoal.http.protocol.routing import Body, Response, RouteTable
from shoal.http.routes.store.events import confined
from shoal.model import event_json
from shoal.model.encoding.names import check_writable_stream_id
from shoal.store.common.beginnings import MOST_STREAMS, FirstEvent, RemovedPage
from shoal.store.common.checks import check_stream_texts
from shoal.types import Event, EventFilter

if TYPE_CHECKING:
    from shoal.store.transfer.export_file import Writer
    from shoal.store.transfer.exporting import Export

EXPORTS_AT_ONCE: Final = 4
"""The limit on concurrent exports. Each has a compressor and a list of streams, besides its page."""

_PAGE: Final = 1_000
"""The most events in a page. The budget counts their bytes, but as an object each takes about a kilobyte more."""
_MEDIA: Final = {
    "jsonl": negotiation.NDJSON,
    "jsonl.zst": "application/zstd",
    "jsonl.lz4": "application/x-lz4",
}


class ExportQuery(ReadQuery, frozen=True, kw_only=True):
    """Returns the same file as `shoal export`. The file is complete only if it has its closing line.

    It has no roll-ups. If selected streams have some, `origin.roll_ups_left_out` in the first line counts those
    streams. `deleted_streams` in the closing line names the streams that were deleted meanwhile. Without `format`,
    the `Accept` header chooses the compression.
    """

    format: Literal["jsonl", "jsonl.zst", "jsonl.lz4"] | None = None
    stream_pattern: Pattern | None = None
    types: Texts | None = None
    since: Since | None = None
    until: Until | None = None


class OmissionsQuery(ReadQuery, frozen=True, kw_only=True):
    """Selects among the streams that the token may read."""

    stream_pattern: Pattern | None = None


class RemovedQuery(ReadQuery, frozen=True, kw_only=True):
    """`after` is the `next` of the previous page."""

    after: Text | None = None


class Omissions(msgspec.Struct, frozen=True):
    """What streams have besides events. An export includes only those snapshots that replace removed events."""

    overrides: int
    snapshots: int
    tombstones: int


class FirstEvents(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The streams whose first exported event may follow removed ones."""

    streams: Annotated[list[FirstEvent], msgspec.Meta(max_length=MOST_STREAMS)]


class StreamStart(msgspec.Struct, frozen=True, omit_defaults=True):
    """Only a shortened stream has `begins_at`. If that is the given version, `snapshot` may cover what was removed.

    `recreated` says that the stream was deleted, and began again at the given version. `returned_through` is the last
    position at which an undone delete has brought events back to the stream.
    """

    begins_at: int | None = None
    snapshot: event_json.SavedSnapshot | None = None
    recreated: bool = False
    returned_through: int = 0


class StreamStarts(msgspec.Struct, frozen=True):
    """The streams in the order of the request. If their snapshots are large, the list ends early: ask for the rest."""

    streams: list[StreamStart]


ROUTES: Final = RouteTable()


@ROUTES.add(
    "POST",
    "/export/beginnings",
    "read",
    "Find where exported streams begin",
    Response("The beginnings", StreamStarts),
    Body(FirstEvents),
    problems=(BodyTooLarge,),
    interruptible=True,
)
async def beginnings(call: Call, query: ReadQuery) -> web.StreamResponse:
    """Respond with what an export needs for the lines that mark shortened streams."""
    firsts = (await call.decoded(FirstEvents)).streams
    for at, first in enumerate(firsts):
        # No export has system streams, whose snapshots are the store's own documents.
        check_writable_stream_id(first.stream_id, call.context.limits, f"/streams/{at}/stream_id")
        call.access.check(first.stream_id)
    starts = [
        StreamStart(
            begins_at,
            None if snapshot is None else event_json.snapshot(snapshot, call.media),
            recreated,
            returned,
        )
        for begins_at, snapshot, recreated, returned in await call.store._starts(firsts, "local")  # noqa: SLF001 - only for exports
    ]
    return call.respond_with_data(StreamStarts(starts))


@ROUTES.add(
    "GET",
    "/export/removed",
    "read",
    "List the types and tags of removed events",
    Response("A page of names", RemovedPage),
    all_streams=True,
)
async def removed(call: Call, query: RemovedQuery) -> web.StreamResponse:
    """Respond with what a whole export carries, so that the conditions and queries of its copy stay safe."""
    return call.respond(await call.store._removed(query.after or "", "local"))  # noqa: SLF001 - only for exports


@ROUTES.add("GET", "/export/omissions", "read", "Count what an export lacks", Response("Counts", Omissions))
async def omissions(call: Call, query: OmissionsQuery) -> web.StreamResponse:
    """Count the overrides, snapshots and tombstones of the selected streams."""
    pattern = call.access.confine(query.stream_pattern)
    check_stream_texts(call.context.limits, stream_pattern=pattern)
    patterns = [pattern] if pattern else call.access.patterns or ["*"]
    return call.respond(Omissions(**await call.store.count_omissions(patterns)))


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
        with Interruptible(is_long=True):
            return await _send(call, query)
    finally:
        context.exports -= 1


async def _send(call: Call, query: ExportQuery) -> web.StreamResponse:
    # Imported late, because most nodes never export, and the format with its compression takes memory.
    from shoal.store.transfer.export_file import Writer, compression_of
    from shoal.store.transfer.exporting import Export

    selection = EventFilter(
        types=query.types or (),
        stream_pattern=query.stream_pattern,
        since=query.since,
        until=query.until,
    )
    call.reads.page_bytes = STREAMED_PAGE_BYTES
    # `confined` limits the selection to the token's streams. The consistency is "local", because the server has already
    # waited for the one that the request asks for.
    source = Export(call.store, confined(call, selection), "local", page_events=_PAGE)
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
    # The status is already sent. If a read meets damage, or a removal overtakes the export, the client gets the
    # error as a last line, compressed like the rest of the file, and the connection is then broken.
    async with telling_of_damage(response, writer.compressed):
        try:
            await _send_pages(call, response, source, writer)
        except Unavailable as error:
            await response.write(writer.failure(error.detail))
            raise
    await write_parts(
        call.request,
        response,
        await asyncio.to_thread(writer.end, source.deleted, source.removed_meanwhile, source.cut_short),
        call.share,
    )
    await response.write_eof()
    return response


async def _send_pages(call: Call, response: web.StreamResponse, source: Export, writer: Writer) -> None:
    share = call.share
    # A *patient* request waits for memory without a time limit. The response has begun, so it cannot be refused.
    call.reads.patient = True
    # `call.reads` reserves memory only until the task next waits, but a page is encoded in a thread. So the loop
    # reserves the memory itself, and twice the usual amount, because the lines are copied twice. None means that the
    # number of rows is not known.
    needed_bytes = 2 * call.reads.needed_bytes(STREAMED_PAGE_BYTES, None)
    async with aclosing(source.pages()) as pages:
        while True:
            await share.grow(needed_bytes, patient=True)
            if (items := await anext(pages, None)) is None:
                break
            part = await asyncio.to_thread(writer.encode, items)
            # `source` refers to the events until it is asked for the next page.
            share.keep(len(part) + sum(len(each.data_raw) for each in items if isinstance(each, Event)))
            await write_parts(call.request, response, part, share)
            del part, items
            share.keep(0)
    share.keep(0)
