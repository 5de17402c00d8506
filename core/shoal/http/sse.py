"""Live answers as server-sent events: tails of streams, and events that a subscription pushes.

A tail first sends the stored events, then `event: caught-up` once, and then new events as they are stored. The next
event or batch is taken from the store only after the socket has accepted the one before. A client that stops reading
therefore uses one buffer, and when it continues, the store reads the events for it from disk.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Final

import msgspec
from aiohttp import web

from shoal.errors import InvalidRequest, NotFound, ShoalError, ShuttingDown, StreamNotFound
from shoal.http import cancellation, negotiation, problems
from shoal.http.connections import Connection
from shoal.http.context import HISTORY, Call
from shoal.http.ndjson import one_line
from shoal.http.pacing import LARGE_BYTES
from shoal.http.params import whole
from shoal.http.subscription_bodies import delivered
from shoal.model import event_json
from shoal.types import JSON, MAX_VERSION, CaughtUp, Delivered, Event, EventFilter

_MEDIA: Final = f"{negotiation.SSE}; charset=utf-8"
_COMMENT: Final = b": still here\n"
"""No empty line follows, since some clients would take it for the end of an empty message."""
_FIRST_S: Final = 0.1
"""How long to wait for the first event before the answer begins, so that an early error still gets its own status."""
_encode: Final = msgspec.json.Encoder().encode


def check_live(direction: str, limit: int | None) -> None:
    """Refuse parameters that have no meaning for a live answer. Raises InvalidRequest."""
    if direction != "forward":
        raise InvalidRequest("a live tail only goes forward", pointer="direction")
    if limit is not None:
        raise InvalidRequest("a live tail has no end, leave out the limit", pointer="limit")


async def tail_stream(
    call: Call, selection: EventFilter, start: int, resumed: int | None
) -> web.StreamResponse:
    """Send the events of a stream from version `start` on, or after the position `resumed`.

    The stream may not exist yet.
    """
    after = await _position_before(call, start) if resumed is None else resumed
    tail = call.store.streams.tail(selection, after, call.stream_id)
    return await _serve(call, _tail_blocks(call, tail, start))


async def tail_all(call: Call, selection: EventFilter, after: int) -> web.StreamResponse:
    """Send the events of all streams after the position `after`."""
    await call.store.require_reached(after, "after")  # while the answer can still have an error status
    return await _serve(call, _tail_blocks(call, call.store.streams.tail(selection, after), 0))


async def push(call: Call, batches: AsyncGenerator[list[Delivered], None]) -> web.StreamResponse:
    """Send the events that a subscription leases to a consumer.

    An error ends it with `event: end` and a problem document.
    """
    return await _serve(call, _push_blocks(batches), tells_end=True)


async def last_event_id(call: Call) -> int | None:
    """The position in the header `Last-Event-ID`. Raises InvalidRequest, and as ServedStore.require_reached."""
    last = call.header("Last-Event-ID")
    if last is None:
        return None
    position = whole("Last-Event-ID", last)
    if not 0 <= position <= MAX_VERSION:
        raise InvalidRequest(f"Last-Event-ID must be from 0 to {MAX_VERSION}", pointer="Last-Event-ID")
    await call.store.require_reached(position, "Last-Event-ID")
    return position


async def _position_before(call: Call, start: int) -> int:
    """The position after which the stream's next event is the one with version `start`."""
    head = call.store.head
    if start == 0:
        return 0
    try:
        page = await call.store.streams.read_page(call.stream_id, start, 1, consistency="local")
    except StreamNotFound:
        return head
    return page.events[0].position - 1 if page.events else head


async def _serve(
    call: Call, blocks: AsyncGenerator[bytes, None], *, tells_end: bool = False
) -> web.StreamResponse:
    """Send until the client disconnects, the token is revoked, the history changes, or the server shuts down."""
    context, store = call.context, call.store
    headers = context.reply_headers(store)
    unbuffered = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}  # otherwise nginx buffers events
    response = call.in_parts(_MEDIA, headers=unbuffered | headers)
    if call.head_only:
        return response
    _may_stall(call, patient=True)
    delivery = asyncio.create_task(_deliver(call, blocks, response, tells_end=tells_end))
    wait_s = _FIRST_S
    try:
        async with cancellation.stop_signals(call) as ending:
            while store.history == headers[HISTORY] and await context.authenticator.still_valid(call.access):
                done, _ = await asyncio.wait(
                    {delivery, *ending}, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED
                )
                if done:
                    break
                await _beat(call, response)
                wait_s = context.config.http.heartbeat_ms / 1000
    finally:
        await cancellation.cancel(delivery)
    _may_stall(call, patient=False)
    await response.prepare(call.request)
    await response.write_eof()
    return response


async def _beat(call: Call, response: web.StreamResponse) -> None:
    """Begin the answer, or send a comment that keeps a silent connection open."""
    if not response.prepared:
        await response.prepare(call.request)
    elif not call.request.protocol.writing_paused:  # the client does not read, so it would not arrive
        await response.write(_COMMENT)


def _may_stall(call: Call, *, patient: bool) -> None:
    if isinstance(call.request.protocol, Connection):
        call.request.protocol.may_stall(patient=patient)


async def _deliver(
    call: Call, blocks: AsyncGenerator[bytes, None], response: web.StreamResponse, *, tells_end: bool
) -> None:
    """Write each block after the socket has accepted the one before. Expected errors end the answer properly."""
    try:
        async with aclosing(blocks):
            async for block in blocks:
                await response.prepare(call.request)
                await _write(call, response, block)
    except ShuttingDown:
        raise
    except ShoalError as error:
        if not response.prepared or problems.status_of(error) == 500:
            raise
        if tells_end:
            await response.write(b"event: end\ndata: %b\n\n" % problems.encode(error))
        elif not isinstance(error, NotFound):  # the store was dropped, which the client hears on reconnecting
            raise


async def _write(call: Call, response: web.StreamResponse, block: bytes) -> None:
    if len(block) <= LARGE_BYTES:
        await response.write(block)
    else:
        # It occupies memory until it is read, so the timeout applies; the client can resume.
        _may_stall(call, patient=False)
        await response.write(block)
        _may_stall(call, patient=True)


async def _tail_blocks(
    call: Call, tail: AsyncIterator[Event | CaughtUp], start: int
) -> AsyncGenerator[bytes, None]:
    async with aclosing(tail) as items:  # type: ignore[type-var]
        async for item in items:
            if isinstance(item, CaughtUp):
                yield b'event: caught-up\nid: %d\ndata: {"position":%d}\n\n' % (item.position, item.position)
            elif item.version >= start and call.access.allows(item.stream_id):
                yield _block(item.position, event_json.event(item, JSON))


async def _push_blocks(batches: AsyncGenerator[list[Delivered], None]) -> AsyncGenerator[bytes, None]:
    """Encode each batch as one block, so that it needs one write and wakes the client once."""
    async with aclosing(batches) as each:
        async for batch in each:
            yield b"".join([_block(event.position, delivered(event, JSON)) for event in batch])


def _block(position: int, shown: event_json.RecordedEvent) -> bytes:
    return b"id: %d\ndata: %b\n\n" % (position, one_line(_encode(shown)))
