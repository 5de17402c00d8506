"""Sends server-sent events, for tails (which follow streams like `tail -f`) and for push subscriptions.

A tail sends the stored events, then `event: caught-up`, and then new events as they arrive. For backpressure, a page of
events is read only after the previous page was written to the socket. `live_writer` handles clients that stop reading.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

import msgspec
from aiohttp import web

from shoal.errors import (
    BeginningRemoved,
    DatabaseCorrupt,
    InvalidRequest,
    NotFound,
    ShoalError,
    ShuttingDown,
    StreamNotFound,
    StreamTombstoned,
)
from shoal.http.formats.ndjson import one_line
from shoal.http.formats.subscription_bodies import delivered
from shoal.http.protocol import event_source, negotiation, problems
from shoal.http.protocol.connections import Connection
from shoal.http.protocol.context import HISTORY, Call
from shoal.http.protocol.interruption import Interruptible
from shoal.http.protocol.live_writer import LiveWriter
from shoal.http.protocol.params import whole
from shoal.model import event_json
from shoal.store.common.read_memory import charged_to
from shoal.store.reads.gaps import GapWatch
from shoal.types import JSON, MAX_VERSION, Delivered, Event, EventFilter

_MEDIA: Final = f"{negotiation.SSE}; charset=utf-8"
_COMMENT: Final = b": still here\n"
"""An SSE comment line that keeps the connection alive.

It has no blank line after it, because some clients would read that as an empty message.
"""
_FIRST_S: Final = 0.1
"""How long to wait for the first event before sending the headers, so that an early error can set the HTTP status."""
_encode: Final = msgspec.json.Encoder().encode


def check_live(direction: str, limit: int | None) -> None:
    """Raise InvalidRequest if a request to follow new events sets a limit or reads backward."""
    if direction != "forward":
        raise InvalidRequest("a live tail only goes forward", pointer="direction")
    if limit is not None:
        raise InvalidRequest("a live tail has no end: leave out `limit`", pointer="limit")


async def tail_stream(
    call: Call, selection: EventFilter, start: int, resumed: int | None, gaps: GapWatch | None
) -> web.StreamResponse:
    """Send a stream's events live, beginning at version `start`. The stream need not exist yet.

    For a client that reconnects, `resumed` is the last position that it received. Sending then continues after that
    position, and not from `start`.
    """
    after = await _position_before(call, start) if resumed is None else resumed
    return await _serve(call, _Tail(call, selection, after, gaps, call.stream_id, start).send)


async def tail_all(
    call: Call, selection: EventFilter, after: int, gaps: GapWatch | None
) -> web.StreamResponse:
    """Send the events of all streams after the position `after`."""
    # Validate `after` before the response starts, while an error can still set the HTTP status.
    await call.store.require_reached(after, "after")
    return await _serve(call, _Tail(call, selection, after, gaps).send)


async def push(call: Call, batches: AsyncGenerator[list[Delivered], None]) -> web.StreamResponse:
    """Send a subscription's events to a consumer. On an error, send `event: end` with a problem document."""
    return await _serve(call, partial(_push, call, batches), sends_end=True)


async def last_event_id(call: Call) -> int | None:
    """Return the event position in the `Last-Event-ID` header, or None if the header is absent.

    Raises InvalidRequest, and the errors of `StoreContext.require_reached`.
    """
    last = call.header("Last-Event-ID")
    if last is None:
        return None
    position = whole("Last-Event-ID", last)
    if not 0 <= position <= MAX_VERSION:
        raise InvalidRequest(f"Last-Event-ID must be from 0 to {MAX_VERSION}", pointer="Last-Event-ID")
    await call.store.require_reached(position, "Last-Event-ID")
    return position


async def _position_before(call: Call, start: int) -> int:
    """Return the global position just before the stream's event with version `start`. Reads continue from there."""
    head = call.store.head
    if start == 0:
        return 0
    try:
        page = await call.store.streams.read_page(call.stream_id, start, 1, consistency="local")
    except StreamNotFound:
        return head
    # If the event has been removed, every remaining one follows it, and the tail must find the gap.
    if (page.begins_at or 0) > start:
        return 0
    return page.events[0].position - 1 if page.events else head


async def _serve(
    call: Call, send: Callable[[LiveWriter], Awaitable[None]], *, sends_end: bool = False
) -> web.StreamResponse:
    """Run `send` until the client disconnects, the store is replaced, or the watchdog ends the response."""
    context = call.context
    store = call.store
    headers = context.response_headers(store)
    unbuffered = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}  # otherwise nginx buffers events
    response = call.streaming_response(_MEDIA, headers=unbuffered | headers)
    if call.head_only:
        return response
    _set_live(call, live=True)
    writer = LiveWriter(call, response)
    delivery = asyncio.create_task(_deliver(call, send, writer, response, sends_end=sends_end))
    wait_s = _FIRST_S
    reason = None
    try:
        with Interruptible(is_long=True, is_live=call.request.query.get("consistency") != "local"):
            while store.history == headers[HISTORY]:
                done, _ = await asyncio.wait({delivery}, timeout=wait_s)
                if done:
                    break
                if response.prepared:
                    await writer.write_between_blocks(_COMMENT)
                else:
                    await response.prepare(call.request)
                wait_s = context.config.http.heartbeat_ms / 1000
    except ShoalError as error:
        reason = error
    finally:
        delivery.cancel()
        await asyncio.wait({delivery})
        with suppress(asyncio.CancelledError, ShuttingDown):
            delivery.result()
    if reason is not None and not isinstance(reason, ShuttingDown):
        await writer.write_between_blocks(event_source.end_block(problems.encode(reason)))
    # If the delivery stopped within an event, this aborts the connection, so that the client discards the fragment.
    writer.abort_if_partial()
    _set_live(call, live=False)
    await response.prepare(call.request)
    await response.write_eof()
    return response


def _set_live(call: Call, *, live: bool) -> None:
    # A live connection is exempt from the usual timeout for clients that stop reading. `LiveWriter` handles those.
    if isinstance(call.request.protocol, Connection):
        call.request.protocol.set_live(live=live)


async def _deliver(
    call: Call,
    send: Callable[[LiveWriter], Awaitable[None]],
    writer: LiveWriter,
    response: web.StreamResponse,
    *,
    sends_end: bool,
) -> None:
    """Run `send`. After an expected error, end the response cleanly instead of raising."""
    # The task's reads count against the server's memory budget, through `call.reads`. They are *patient*: they wait for
    # memory without a time limit, because a response that has begun cannot be refused any more.
    call.reads.patient = True
    try:
        with charged_to(call.reads):
            await send(writer)
    except ShuttingDown:
        raise
    except ShoalError as error:
        # Damage and gaps are always reported, because a client that merely reconnects would meet them again.
        is_lasting = isinstance(error, (DatabaseCorrupt, BeginningRemoved))
        if not response.prepared or (problems.status_of(error) == 500 and not is_lasting):
            raise
        if sends_end or is_lasting:
            writer.abort_if_partial()
            await response.write(event_source.end_block(problems.encode(error)))
        # NotFound means that the store was dropped, which the client learns when it reconnects.
        elif not isinstance(error, NotFound):
            raise


class _Tail:
    """Sends stored events, and then new ones as they arrive.

    If the client is slow, `LiveWriter` discards unsent events to save memory, and this class reads them again.
    """

    def __init__(
        self,
        call: Call,
        selection: EventFilter,
        after: int,
        gaps: GapWatch | None,
        stream_id: str | None = None,
        start: int = 0,
    ) -> None:
        self._call = call
        self._open = partial(
            call.store.streams.tail_pages, selection, stream_id=stream_id, consistency="local", gaps=gaps
        )
        self._gaps = gaps
        self._told_removals = 0
        self._after = after
        self._start = start
        self._caught_up = False

    async def send(self, writer: LiveWriter) -> None:
        """Send events until the task is cancelled."""
        while True:
            async with aclosing(self._open(self._after)) as pages:
                await self._send_pages(pages, writer)

    async def _send_pages(
        self, pages: AsyncIterator[tuple[list[Event], int | None]], writer: LiveWriter
    ) -> None:
        """Send pages until `writer` discards events. Then set `_after` so that `send` reads them again, and return."""
        head = None
        while True:
            # `head` is the store's last position if the previous page reached it, and None while catching up.
            if head is None:
                # This semaphore lets only a few clients read old events at once, to keep reader threads free.
                async with self._call.context.catching_up:
                    events, head = await anext(pages)
            else:
                events, head = await anext(pages)
            positions, blocks = self._encoded(events)
            if not blocks and head is None:
                continue
            await self._tell_check(writer)
            sent = await writer.send(blocks)
            if sent < len(positions):
                self._after = positions[sent] - 1
                return
            if head is not None and not self._caught_up:
                self._caught_up = True
                await writer.send([b'event: caught-up\nid: %d\ndata: {"position":%d}\n\n' % (head, head)])

    async def _tell_check(self, writer: LiveWriter) -> None:
        """At the start and after each removal, say from where a new connection need not look for gaps again."""
        if self._gaps is None:
            return
        position, removals = self._gaps.checked
        if removals != self._told_removals:
            self._told_removals = removals
            data = _encode({"position": position, "removals": self._gaps.accepted})
            await writer.write_between_blocks(b"event: checked\nid: %d\ndata: %b\n\n" % (position, data))

    def _encoded(self, events: list[Event]) -> tuple[list[int], list[bytes]]:
        """Encode the events that this client should get. Return their positions and their SSE messages.

        Also clears `events` to free memory, because the store keeps a reference to that list.
        """
        allows = self._call.access.allows
        own = [event for event in events if event.version >= self._start and allows(event.stream_id)]
        events.clear()
        return [e.position for e in own], [_block(e.position, event_json.event(e, JSON)) for e in own]


async def _push(call: Call, batches: AsyncGenerator[list[Delivered], None], writer: LiveWriter) -> None:
    """Send each batch of leased events.

    If the client is slow, `writer` frees the unsent events to save memory. They stay leased, and this function reads
    them from the store again, one at a time, to send them.
    """
    async with aclosing(batches):
        async for batch in batches:
            leased = [(event.stream_id, event.version, event.lease, event.attempt) for event in batch]
            blocks = [_block(event.position, delivered(event, JSON)) for event in batch]
            batch.clear()  # The generator still references this list, so clear it to free the events.
            sent = await writer.send(blocks)
            while sent < len(leased):
                blocks = await _read_again(call, *leased[sent])
                # This is checked first, because `writer.send` empties the list.
                deleted = not blocks
                if await writer.send(blocks) or deleted:
                    sent += 1


async def _read_again(call: Call, stream_id: str, version: int, lease: str, attempt: int) -> list[bytes]:
    """Reread a leased event, and return a list that holds its server-sent event.

    The list is empty if the event has been deleted.
    """
    try:
        async with call.context.catching_up:
            event = await call.store.streams.read_event(stream_id, version, consistency="local")
    except (NotFound, StreamNotFound, StreamTombstoned):
        return []
    again = Delivered(**msgspec.structs.asdict(event), lease=lease, attempt=attempt)
    return [_block(event.position, delivered(again, JSON))]


def _block(position: int, shown: event_json.RecordedEvent) -> bytes:
    return b"id: %d\ndata: %b\n\n" % (position, one_line(_encode(shown)))
