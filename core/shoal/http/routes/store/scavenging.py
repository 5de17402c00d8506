"""Routes that remove the oldest events of one stream, or of all streams that match a pattern."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from shoal.errors import Forbidden, StreamNotFound, StreamTombstoned
from shoal.http.protocol.bodies import decode
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import NoQuery, Pattern, Text, Version
from shoal.http.protocol.routing import Body, Response, RouteTable
from shoal.http.routes.store.retention import ArchiveName
from shoal.http.routes.store.subscriptions import own_names
from shoal.model.reads.snapshot_kinds import HOLDER_PREFIX
from shoal.types import MAX_VERSION, Scavenged, ScavengedStreams

_Count = Annotated[int, Meta(ge=1, le=MAX_VERSION)]
_Before = Annotated[
    int | str,
    Meta(
        description="Remove the events before the first one whose `clock_time` is this time or later: RFC 3339 with a "
        "time zone, or microseconds since 1970.",
        examples=["2026-12-12T18:00:00+01:00"],
    ),
]
EVENTS_AT_ONCE: Final = 100_000
"""The limit on events removed by one request that covers many streams. It keeps the request from timing out."""
HIDDEN: Final = "(subscriptions that the token may not use)"
"""Replaces the names of subscriptions that the token may not see, in the `held_by` list of a response.

`held_by` lists the subscriptions that prevent the removal of events.
"""


class SentRemoval(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Selects the oldest events of a stream for removal. An event must meet all the conditions given.

    - `before_version`, `before`: remove the events before this version or time.
    - `keep_versions`: keep this many of the newest events. The last event is always kept.
    - `require_snapshot`: unless false, remove only events that a snapshot covers.
    - `limit`: remove at most this many events. `left` in the response counts the rest.
    - `archive`: first store the events in this archive.
    - `roll_ups`: remove no events, but the roll-ups of the intervals that have ended by `before`.
    """

    before_version: Version | None = None
    before: _Before | None = None
    keep_versions: _Count | None = None
    require_snapshot: bool = True
    force: Annotated[
        bool,
        Meta(
            description="Remove events even if subscriptions or snapshots still need them, or their roll-ups cannot be written."
        ),
    ] = False
    limit: _Count | None = None
    dry_run: Annotated[bool, Meta(description="Remove nothing, and only report what would be removed.")] = (
        False
    )
    archive: ArchiveName | None = None
    roll_ups: bool = False


class Matching(msgspec.Struct, frozen=True, kw_only=True):
    """Removes the oldest events of all streams that match `pattern`.

    One request handles a limited number of streams. If `next` in the response is not null, send the request again with
    that value as `from`.
    """

    pattern: Pattern
    from_: Annotated[Text, Meta(description="The id of the stream to begin with.")] | None = msgspec.field(
        name="from", default=None
    )


ROUTES: Final = RouteTable()


@ROUTES.add(
    "POST",
    "/streams/{stream_id}/scavenge",
    "admin",
    "Remove the oldest events of a stream",
    Response("What was removed, or what a dry run would remove", Scavenged),
    Body(SentRemoval),
    problems=(StreamNotFound, StreamTombstoned),
)
async def scavenge(call: Call, query: NoQuery) -> web.StreamResponse:
    """Remove the oldest events of the stream."""
    sent, response = await _read_or_forward(call)
    if response is not None:
        return response
    done = await call.store.streams.scavenge(call.stream_id, **msgspec.structs.asdict(sent))
    (shown,) = await _without_other_names(call, [done])
    return call.respond(shown)


@ROUTES.add(
    "POST",
    "/scavenge",
    "admin",
    "Remove the oldest events of many streams",
    Response("What was removed, or what a dry run would remove", ScavengedStreams),
    Body(SentRemoval),
)
async def scavenge_matching(call: Call, query: Matching) -> web.StreamResponse:
    """Remove the oldest events of the streams that match a pattern. Large removals need several requests."""
    if not call.access.covers(query.pattern):
        raise Forbidden(
            f"the token is for the streams {', '.join(call.access.patterns)}: send one of these patterns or a narrower "
            "one"
        )
    sent, response = await _read_or_forward(call)
    if response is not None:
        return response
    requested = msgspec.structs.asdict(sent)
    requested["limit"] = min(sent.limit or EVENTS_AT_ONCE, EVENTS_AT_ONCE)
    done = await call.store.streams.scavenge_matching(query.pattern, query.from_, **requested)
    return call.respond(msgspec.structs.replace(done, streams=await _without_other_names(call, done.streams)))


async def _read_or_forward(call: Call) -> tuple[SentRemoval, web.StreamResponse | None]:
    """Return the request, and the leader's response if it was forwarded.

    Only a forced removal is forwarded, and only if it names no archive, because that may exist on this node alone.
    """
    raw = await call.body()
    content_type = call.request.headers.get("Content-Type")
    sent = await call.context.bodies.parse(decode, raw, content_type, SentRemoval, call.context.limits)
    # This refuses a time that seems to be in seconds or milliseconds instead of microseconds.
    await call.check_bounds({"before": sent.before})
    # A forced removal records which events subscriptions lose. Those that a consumer has leased are not lost, and only
    # the leader knows the leases. On the leader itself, `remove_at_leader` returns None.
    return sent, await call.remove_at_leader(raw) if sent.force and sent.archive is None else None


async def _without_other_names(call: Call, results: list[Scavenged]) -> list[Scavenged]:
    """Return `results` without the names of subscriptions that the token may not use.

    In each `held_by` list, one `HIDDEN` placeholder replaces all such names.
    """
    if not call.access.patterns or not any(each.held_by for each in results):
        return results
    own = await own_names(call)
    return [
        msgspec.structs.replace(
            each,
            held_by=sorted(
                {name if name in own or name.startswith(HOLDER_PREFIX) else HIDDEN for name in each.held_by}
            ),
        )
        for each in results
    ]
