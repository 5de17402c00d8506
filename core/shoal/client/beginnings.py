"""Asks a node where the streams of an export begin, and what it has removed."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import msgspec

from shoal.client.calls import Request
from shoal.client.support import lacks_route
from shoal.client.transport import HttpTransport
from shoal.errors import BodyTooLarge, NotFound, StreamNotFound, StreamTombstoned
from shoal.model.event_json import ReadSnapshot
from shoal.store.api import Store
from shoal.store.common.beginnings import SNAPSHOT_BYTES, FirstEvent, RemovedPage, Start, preference
from shoal.types import Consistency, Snapshot


class _Start(msgspec.Struct):
    begins_at: int | None = None
    snapshot: ReadSnapshot | None = None
    recreated: bool = False


class _Starts(msgspec.Struct):
    streams: list[_Start]


async def fetch_starts(
    transport: HttpTransport, store: Store, firsts: Sequence[FirstEvent], consistency: Consistency | None
) -> list[Start]:
    """Return the starts of the first streams of `firsts`, and at least one."""
    body = msgspec.json.encode({"streams": firsts})
    try:
        found = await transport.fetch(
            Request("POST", "/export/beginnings", body=body, consistency=consistency), _Starts
        )
    except BodyTooLarge:
        if len(firsts) == 1:
            raise
        return await fetch_starts(transport, store, firsts[: len(firsts) // 2], consistency)
    except NotFound as error:
        if not lacks_route(error):
            raise
        return await _one_by_one(store, firsts, consistency)
    return [
        Start(each.begins_at, None if each.snapshot is None else each.snapshot.snapshot(), each.recreated)
        for each in found.streams
    ]


async def fetch_removed(
    transport: HttpTransport, after: str, consistency: Consistency | None
) -> RemovedPage | None:
    """Return a page of the types and tags of removed events, or None if the node's release cannot list them."""
    request = Request(
        "GET", "/export/removed", params={"after": after} if after else {}, consistency=consistency
    )
    try:
        return await transport.fetch(request, RemovedPage)
    except NotFound as error:
        if not lacks_route(error):
            raise
        return None


async def _one_by_one(
    store: Store, firsts: Sequence[FirstEvent], consistency: Consistency | None
) -> list[Start]:
    """Ask a node of an older release, which takes requests for each stream."""
    starts = []
    size_bytes = 0
    for first in firsts:
        start = Start()
        # If the stream has changed meanwhile, the export finds out at its end what has happened.
        with suppress(NotFound, StreamNotFound, StreamTombstoned):
            page = await store.streams.read_page(first.stream_id, None, 1, consistency=consistency)
            is_first = page.events[0].version == first.version
            start = Start(page.begins_at, recreated=is_first and page.begins_at is None)
            if page.begins_at == first.version:
                start = Start(page.begins_at, await _covering(store, first, page.version, consistency))
        starts.append(start)
        size_bytes += start.size_bytes
        if size_bytes >= SNAPSHOT_BYTES:
            break
    return starts


async def _covering(
    store: Store, first: FirstEvent, last_version: int, consistency: Consistency | None
) -> Snapshot | None:
    for snapshot in sorted(
        await store.snapshots.list(first.stream_id, consistency=consistency), key=preference
    ):
        if snapshot.version == first.version - 1:
            return snapshot
        if first.version <= snapshot.version <= last_version:
            event = await store.streams.read_event(first.stream_id, snapshot.version, consistency=consistency)
            # A snapshot that was saved before the event with its version cannot include that event.
            if event.position <= first.through and event.epoch_us <= snapshot.epoch_us:
                return snapshot
    return None
