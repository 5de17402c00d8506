"""A stream as newline-delimited JSON: one event per line, and a last line that marks the response as complete."""

# Only one page is in memory at a time. `call.share` is the part of the server's memory budget that the request holds:
# `grow(n)` waits until it has n bytes, and `keep(n)` sets it to n at once. `call.reads` grows that share before each
# read of the database, and its `hold` exchanges the memory of the read for that of the encoded page.

from __future__ import annotations

import io
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, NamedTuple

import msgspec
from aiohttp import web

from shoal.errors import DatabaseCorrupt
from shoal.http.protocol import negotiation, preconditions, problems
from shoal.http.protocol.context import Call
from shoal.http.protocol.pacing import LARGE_BYTES, STREAMED_PAGE_BYTES, ResponseDropped, write_parts
from shoal.model.event_json import RecordedEvent, event_as
from shoal.types import JSON, Direction

_PAGE: Final = 1000
_encode: Final = msgspec.json.Encoder().encode


def one_line(document: bytes) -> bytes:
    """Put a JSON document on one line. This is safe, because line breaks in JSON occur only between tokens."""
    return document.replace(b"\n", b" ").replace(b"\r", b" ")


@asynccontextmanager
async def telling_of_damage(
    response: web.StreamResponse, frame: Callable[[bytes], bytes] = bytes
) -> AsyncIterator[None]:
    """If damage interrupts a response that has begun, send the line `{"error":PROBLEM}`, passed through `frame`.

    The error is raised again and breaks the connection, so that no client takes the response for complete.
    """
    try:
        yield
    except DatabaseCorrupt as error:
        if response.prepared:
            await response.write(frame(b'{"error":%b}\n' % problems.encode(error)))
        raise


async def read(
    call: Call, start: int | None, limit: int, direction: Direction, since: str | None, until: str | None
) -> web.StreamResponse:
    """Send up to `limit` events page by page, followed by `{"end":true,"version":n}`.

    That line also has `next` if more events follow, and `begins_at` if the stream's first events were removed.

    Raises TooBusy if the memory budget has no space for the first page. Later pages wait as long as necessary.
    """
    call.reads.page_bytes = STREAMED_PAGE_BYTES
    read_page = partial(_read, call, direction, since, until)
    page = await read_page(start, limit)
    headers = preconditions.page_headers(page.version) | call.context.response_headers(call.store)
    response = call.streaming_response(negotiation.NDJSON, headers=headers)
    if call.head_only:
        return response
    await response.prepare(call.request)
    version = page.version
    # The response has begun and cannot be refused any more, so reads now wait for memory without a time limit.
    call.reads.patient = True
    while True:
        await write_parts(call.request, response, page.lines, call.share)
        limit = limit - page.size
        following = page.next
        begins_at = page.begins_at
        # Free this page and its share of the memory budget before waiting for the memory of the next one.
        del page
        call.share.keep(0)
        if following is None or limit <= 0:
            break
        await call.share.grow(call.reads.needed_bytes(STREAMED_PAGE_BYTES, None), patient=True)
        async with telling_of_damage(response):
            page = await read_page(following, limit)
    end = {"end": True, "version": version, "next": following, "begins_at": begins_at}
    await response.write(_encode({name: value for name, value in end.items() if value is not None}) + b"\n")
    await response.write_eof()
    return response


class _Page(NamedTuple):
    """One page of a stream, encoded as NDJSON.

    `size` is the number of lines, `version` is the stream's version, and `next` is where the next page begins.
    """

    lines: bytes
    size: int
    version: int
    next: int | None
    begins_at: int | None


async def _read(
    call: Call, direction: Direction, since: str | None, until: str | None, start: int | None, limit: int
) -> _Page:
    page = await call.store.streams.read_page(
        call.stream_id, start, min(limit, _PAGE), direction, since=since, until=until, consistency="local"
    )
    lines = io.BytesIO()  # uses half the memory of joining a list of lines
    for event in page.events:
        lines.write(one_line(_encode(event_as(RecordedEvent, event, JSON))))
        lines.write(b"\n")
    size = lines.tell()
    # If the encoded page does not fit the budget, only the first one can be refused. A later one is charged anyway.
    if size > LARGE_BYTES and not call.reads.hold(size):
        if not call.reads.patient:
            # Nothing was sent yet, so the server waits for this much memory, and then runs the handler again.
            raise ResponseDropped(2 * size)
        call.share.keep(size)
    return _Page(lines.getvalue(), len(page.events), page.version, page.next, page.begins_at)
