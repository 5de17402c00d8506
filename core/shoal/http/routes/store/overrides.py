"""Routes with which an admin overrides how a stream is shown."""

from __future__ import annotations

from typing import Final

import msgspec
from aiohttp import web

from shoal.errors import StreamNotFound
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import ReadQuery, Text
from shoal.http.protocol.routing import Body, Response, RouteTable
from shoal.model.descriptions.overrides import RESET, OverrideChange
from shoal.model.descriptions.types import Override
from shoal.model.encoding.names import check_stream_id
from shoal.sensors import home_assistant
from shoal.sensors.latest.reading import read_latest
from shoal.sensors.shown import heading
from shoal.store.common.ports import Scope, StreamSearch


class OverrideRead(ReadQuery, frozen=True, kw_only=True):
    """Names the stream."""

    stream: Text


class OverrideTarget(msgspec.Struct, frozen=True, kw_only=True):
    """Names the stream."""

    stream: Text


class FieldDefaults(msgspec.Struct, frozen=True):
    """How a field is shown without an override."""

    label: str
    unit: str | None
    rank: int
    diagnostic: bool
    counter: bool


class StreamDefaults(msgspec.Struct, frozen=True):
    """How a stream is shown without an override."""

    title: str
    group: str | None
    hidden: bool
    fields: dict[str, FieldDefaults]
    continues: str | msgspec.UnsetType = msgspec.UNSET


class StreamOverride(msgspec.Struct, frozen=True):
    """What an admin has set for a stream, and what would be shown otherwise.

    `groups` has the groups that admins and sensors have given to the streams that the token may read.
    """

    stream_id: str
    override: Override
    defaults: StreamDefaults
    groups: list[str]


_OVERRIDE: Final = Response("The override and the defaults", StreamOverride)

ROUTES: Final = RouteTable()


@ROUTES.add("GET", "/overrides", "read", "Get what an admin has set for showing a stream", _OVERRIDE)
async def show(call: Call, query: OverrideRead) -> web.StreamResponse:
    """Respond with the stream's override, which is empty if there is none."""
    return call.respond_with_data(await _override_of(call, _checked(call, query.stream)))


# Changes need a token for all streams, because reaching a limit would reveal the overrides of other streams.
@ROUTES.add(
    "PATCH",
    "/overrides",
    "admin",
    "Change the title or group of a stream, hide it, mend its history, or change how its fields are shown",
    _OVERRIDE,
    Body(OverrideChange),
    problems=(StreamNotFound,),
    all_streams=True,
)
async def change(call: Call, query: OverrideTarget) -> web.StreamResponse:
    """Change only what the body names, so that concurrent changes of other attributes are kept."""
    stream_id = _checked(call, query.stream)
    sent = await call.decoded(OverrideChange)
    if sent.continues:
        check_stream_id(sent.continues, call.context.limits, "/continues")
    if await call.store.streams.get_version(stream_id) < 0:
        raise StreamNotFound(stream_id)
    await call.store.descriptions.change_override(stream_id, sent)
    return call.respond(await _override_of(call, stream_id))


@ROUTES.add(
    "DELETE",
    "/overrides",
    "admin",
    "Show a stream with its defaults again",
    Response("The stream has no override"),
    all_streams=True,
)
async def remove(call: Call, query: OverrideTarget) -> web.StreamResponse:
    """Remove the stream's override. Also succeeds if there is none."""
    await call.store.descriptions.change_override(_checked(call, query.stream), RESET)
    return web.Response(status=204)


def _checked(call: Call, stream_id: str) -> str:
    check_stream_id(stream_id, call.context.limits, "stream")
    call.access.check(stream_id)
    return stream_id


async def _override_of(call: Call, stream_id: str) -> StreamOverride:
    scope = Scope(call.access.patterns, call.access.names_system(stream_id))
    names = await call.store.scans.stream_ids(StreamSearch(stream_id), scope, 1)
    fields: dict[str, FieldDefaults] = {}
    for stream in await read_latest(call.store, names, scope, apply_overrides=False):
        for each in stream.fields:
            fields.setdefault(
                each.field, FieldDefaults(each.label, each.unit, each.rank, each.diagnostic, each.counter)
            )
    index = await call.store.descriptions.index()
    title, group, _ = heading(
        stream_id, await home_assistant.completed(call.store, index.described(stream_id)), Override()
    )
    override = index.overrides.get(stream_id, Override())
    # `continues` names the stream whose history this one carries on. A token that may not read it is not told of it.
    other = index.described(stream_id).continues
    if override.continues and not call.access.allows(override.continues):
        override = msgspec.structs.replace(override, continues=None)
    continues = other if other and call.access.allows(other) else msgspec.UNSET
    return StreamOverride(
        stream_id,
        override,
        StreamDefaults(title, group, hidden=False, fields=fields, continues=continues),
        index.groups(call.access.allows),
    )
