"""The routes that read the latest values of streams."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

import msgspec
from aiohttp import web
from msgspec import UNSET

from shoal.errors import DatabaseCorrupt
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import (
    PageLimit,
    Pattern,
    ReadQuery,
    Text,
)
from shoal.http.protocol.routing import Response, RouteTable
from shoal.http.routes.store.series import SEARCHED_STREAMS, next_link
from shoal.model.encoding.names import check_text
from shoal.sensors.namesakes import namesakes_of, qualifiers_of
from shoal.sensors.search import matches, only_described, with_candidates
from shoal.sensors.shown import ShownStream, shortened
from shoal.store.common.ports import Scope, StreamSearch

ROUTES: Final = RouteTable()


MAX_LATEST: Final = 200
LATEST_BATCH: Final = 25


class LatestRead(ReadQuery, frozen=True, kw_only=True):
    """The parameters for reading the latest values of streams.

    The result has the streams that meet all given conditions, sorted by id and starting after the id `after`. `search`
    matches any part of the id, title or group, ignoring case. `with_values` leaves out the streams that have no fields.
    `described` leaves out those that have neither a description nor an override. Each stream has only its 24 most
    important fields, unless `stream` selects it.
    """

    stream: Text | None = None
    stream_pattern: Pattern | None = None
    prefix: Text | None = None
    exclude_prefix: Text | None = None
    search: Text | None = None
    with_values: bool = False
    described: bool = False
    after: Text | None = None
    limit: PageLimit | None = None


class LatestStreams(msgspec.Struct, frozen=True):
    """A page of streams. To get the next page, pass `next` as `after`. Even an empty page may have a next page."""

    streams: list[ShownStream]
    next: str | None


@ROUTES.add(
    "GET",
    "/latest",
    "read",
    "List streams with their latest values",
    Response("A page of streams", LatestStreams, headers=("Link",)),
)
async def latest(call: Call, query: LatestRead) -> web.StreamResponse:
    """Respond with a page of streams, each with the time of its latest event and its latest values."""
    from shoal.sensors.latest.result_cache import cached_latest  # A node without an open page never needs it.

    texts = {
        name: getattr(query, name)
        for name in ("stream", "stream_pattern", "prefix", "exclude_prefix", "search", "after")
    }
    for name, text in texts.items():
        if text is not None:
            check_text(text, call.context.limits.stream_id_bytes, name)
    if query.stream is not None:
        call.access.check(query.stream)
    # The scope limits every scan to the token's streams. Its second field says whether system streams are included.
    scope = Scope(
        call.access.patterns, call.access.names_system(query.stream or query.stream_pattern or query.prefix)
    )
    limit = min(call.page_limit(query.limit), MAX_LATEST)
    # A scan knows only the ids of streams. Titles and groups are in this index, so conditions on them are first
    # translated into a search for ids. For `query.search`, that gives candidates, which `matches` checks below.
    index = await call.store.descriptions.index()
    search = StreamSearch(query.stream, query.stream_pattern, query.prefix, query.exclude_prefix, query.after)
    if query.described:
        search = await asyncio.to_thread(only_described, search, index)
    elif query.search:
        search = await asyncio.to_thread(with_candidates, search, index, query.search)
    # `with_values` and `search` drop streams after the listing, so more than `limit` may be needed to fill the page.
    # One further name shows whether there is a next page.
    max_examined = SEARCHED_STREAMS if query.with_values or query.search else limit
    names = await call.store.scans.stream_ids(search, scope, max_examined + 1)
    streams: list[ShownStream] = []
    examined = 0
    while len(streams) < limit and examined < min(max_examined, len(names)):
        batch = names[examined : min(examined + LATEST_BATCH, max_examined)]
        examined += len(batch)
        wanted = [name for name in batch if not query.search or matches(index, name, query.search)]
        # `shortened` keeps the most important fields. An `incomplete` stream may have fields that the node has not
        # indexed, so `with_values` does not drop it.
        streams += (
            shortened(each) if query.stream is None else each
            for each in await cached_latest(call.store, wanted, scope)
            if each.fields or each.incomplete or not query.with_values
        )
    # The next page begins after the last stream returned if the page overflows, and else after the last examined.
    next_after = (
        streams[limit - 1].stream_id
        if len(streams) > limit
        else names[examined - 1]
        if examined < len(names)
        else None
    )
    headers = {} if next_after is None else {"Link": next_link(call, next_after)}
    streams = await _qualified(call, streams)
    return call.respond_with_data(LatestStreams(streams[:limit], next_after), headers=headers)


class NeedAttention(msgspec.Struct, frozen=True):
    """The streams that need attention, the most urgent first: hazards, then failed sensors, then low batteries.

    Each stream has only the fields that need attention. `omitted` counts the streams beyond the first 100. A request
    examines at most 1,000 further streams, and `complete` is false until the node has examined each stream once.
    """

    streams: list[ShownStream]
    omitted: int
    complete: bool


@ROUTES.add(
    "GET",
    "/attention",
    "read",
    "List the sensors that need attention",
    Response("The sensors that report a hazard, have failed or have a low battery", NeedAttention),
)
async def attention(call: Call, query: ReadQuery) -> web.StreamResponse:
    """Respond with the sensors that need attention, whether or not an alarm watches them."""
    from shoal.sensors.latest.attention import attention_of  # A node without an open page never needs it.

    known = attention_of(call.store)
    streams, omitted = await known.read(call.store, call.access.allows)
    return call.respond_with_data(NeedAttention(await _qualified(call, streams), omitted, known.is_complete))


async def _qualified(call: Call, streams: list[ShownStream]) -> list[ShownStream]:
    # *Namesakes* are streams with the same title. Each gets a *qualifier*, the part of its id that tells it from the
    # others, such as `barn` for `barn/door` beside `shed/door`.
    namesakes = namesakes_of(call.store)
    with suppress(DatabaseCorrupt):  # damage to other streams is reported by health, and must not hide these
        await namesakes.refresh(call.store, streams)
    # For a limited token, equal titles are told apart only among the streams that it may see.
    if (qualifiers := namesakes.qualifiers) and call.access.patterns:
        qualifiers = await asyncio.to_thread(qualifiers_of, namesakes.titles, call.access.allows)
    return [
        msgspec.structs.replace(each, qualifier=qualifiers.get(each.stream_id, UNSET)) for each in streams
    ]
