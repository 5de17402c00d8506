"""Routes that correct the times of events which were stored while a clock was wrong."""

from __future__ import annotations

import re
from typing import Annotated, Final
from uuid import uuid4

import msgspec
from aiohttp import web
from msgspec import Meta

from shoal.errors import InvalidRequest
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import NoQuery
from shoal.http.protocol.routing import Body, Response, RouteTable
from shoal.model.time.corrections import SHIFT_US_MAX, Correction
from shoal.model.time.views import CorrectionList, ShownCorrection
from shoal.types import MAX_VERSION

_Position = Annotated[int, Meta(ge=1, le=MAX_VERSION)]
_ID_PATTERN: Final = "^[A-Za-z0-9_-]{1,64}$"
_Id = Annotated[str, Meta(pattern=_ID_PATTERN)]


class SentCorrection(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Adds `shift_us` microseconds to the `clock_time` of the events from `from_position` to `to_position`.

    Both positions are included, and the shift may be negative. Events that were sent with `occurred_at` keep their
    time. A request with an `id` can be repeated safely, because the correction is applied only once.
    """

    from_position: _Position
    to_position: _Position
    shift_us: Annotated[int, Meta(ge=-SHIFT_US_MAX, le=SHIFT_US_MAX)]
    id: _Id | None = None


ROUTES: Final = RouteTable()


@ROUTES.add(
    "GET",
    "/corrections",
    "read",
    "List corrections of event times",
    Response("The corrections", CorrectionList),
)
async def listing(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with all corrections."""
    found = [ShownCorrection(*msgspec.structs.astuple(each)) for each in call.store.corrections.all]
    return call.respond(CorrectionList(found))


@ROUTES.add(
    "POST",
    "/corrections",
    "admin",
    "Correct the times of a range of events",
    Response("The correction", ShownCorrection),
    Body(SentCorrection),
    all_streams=True,
)
async def add(call: Call, query: NoQuery) -> web.StreamResponse:
    """Correct the `clock_time` of a range of events. Nothing else about them changes."""
    sent = await call.decoded(SentCorrection)
    new = Correction(sent.id or uuid4().hex[:8], sent.from_position, sent.to_position, sent.shift_us)
    await call.store.corrections.add(new)
    return call.respond(ShownCorrection(*msgspec.structs.astuple(new)))


@ROUTES.add(
    "DELETE",
    "/corrections/{correction}",
    "admin",
    "Remove a correction of event times",
    Response("The events have their uncorrected times again"),
    all_streams=True,
)
async def remove(call: Call, query: NoQuery) -> web.StreamResponse:
    """Remove a correction. Also succeeds if it does not exist."""
    correction = call.ids["correction"]
    if not re.fullmatch(_ID_PATTERN, correction):
        raise InvalidRequest(
            "a correction id must be 1 to 64 letters, digits, '_' or '-'", pointer="correction"
        )
    await call.store.corrections.take_back(correction)
    return web.Response(status=204)
