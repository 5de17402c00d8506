"""Routes that read a numeric field as a time series, and that find events by an id in their metadata."""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from shoal.errors import InvalidRequest
from shoal.http.formats import responses
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import PageLimit, Position, ReadQuery, Since, Text, Until, with_plus
from shoal.http.protocol.routing import Response, Route
from shoal.model.machine.payload import check_event_type, check_stream_id
from shoal.model.reads.series import Fields, SeriesQuery, field_path
from shoal.model.time.timestamps import parse_timestamp
from shoal.store.common.ports import Relation, Scope
from shoal.types import MAX_VERSION, Direction, Limits, timestamp

MAX_POINTS: Final = 500

Field = Annotated[
    Text,
    Meta(description="A path into `data` with dots between keys, or a JSON pointer if it begins with `/`."),
]
PointLimit = Annotated[
    int,
    Meta(ge=1, le=MAX_VERSION, description=f"The number of intervals, which is capped at {MAX_POINTS}."),
]


class SeriesRead(ReadQuery, frozen=True, kw_only=True):
    """Groups the numbers in `field` into time intervals. At least one of `type` and `stream` is required.

    `true` and `false` are read as 1 and 0, and a string that contains a decimal number is read as that number. `from`
    and `until` default to the times of the first and the last event. For events that summarise several values,
    `min_field` and `max_field` name the fields with the minimum and the maximum.
    """

    field: Field
    type: Text | None = None
    stream: Text | None = None
    since: Since | None = msgspec.field(default=None, name="from")
    until: Until | None = None
    points: PointLimit = 200
    min_field: Field | None = None
    max_field: Field | None = None


class SeriesPoint(msgspec.Struct, frozen=True):
    """The minimum, maximum and last value of the `count` events in one interval.

    `time` is the start of the interval, and `epoch_us` is the same time in microseconds since 1970.
    """

    time: str
    epoch_us: int
    min: float
    max: float
    last: float
    count: int


class SeriesPoints(msgspec.Struct, frozen=True):
    """The intervals that have values. If `sampled` is true, there were too many events, and only a sample was read.

    Two more fields appear if no event in the range has a number in the requested field. `events_without_value` is the
    number of events in the range. `numeric_fields` suggests alternatives, taken from the last event.
    """

    points: list[SeriesPoint]
    interval_us: int
    sampled: bool
    events_without_value: int | UnsetType = UNSET
    numeric_fields: tuple[str, ...] | UnsetType = UNSET


class RelatedRead(ReadQuery, frozen=True, kw_only=True):
    """Returns the events whose metadata has the given `correlation_id` or `causation_id`. Give exactly one of the two.

    Until the index is complete, a page scans a limited number of positions, and may be empty although more follow.
    """

    correlation_id: Text | None = None
    causation_id: Text | None = None
    after: Position | None = None
    limit: PageLimit | None = None
    direction: Direction = "forward"


async def series(call: Call, query: SeriesRead) -> web.StreamResponse:
    """Respond with a numeric field over time."""
    checked = _checked(query, call.context.limits)
    if query.stream is not None:
        call.access.check(query.stream)
    scope = Scope(call.access.patterns, call.access.names_system(query.stream))
    found = await call.store.scans.series(checked, scope)
    points = [
        SeriesPoint(timestamp(start_us), start_us, each.minimum, each.maximum, each.last.number, each.events)
        for start_us, each in found.points.items()
    ]
    missing = (found.events_without_value, found.numeric_fields) if found.events_without_value else ()
    return call.respond_with_data(SeriesPoints(points, found.interval_us, found.sampled, *missing))


def _checked(query: SeriesRead, limits: Limits) -> SeriesQuery:
    """Validate the query and convert it to the store's type. Raises InvalidRequest."""
    if query.type is None and query.stream is None:
        raise InvalidRequest("specify which events to read: add type=..., stream=... or both", pointer="type")
    if query.type is not None:
        check_event_type(query.type, limits, "type")
    if query.stream is not None:
        check_stream_id(query.stream, limits, "stream")
    fields = Fields(
        field_path(query.field, "field"),
        None if query.min_field is None else field_path(query.min_field, "min_field"),
        None if query.max_field is None else field_path(query.max_field, "max_field"),
    )
    since_us = None if query.since is None else parse_timestamp(with_plus(query.since), "from")
    until_us = None if query.until is None else parse_timestamp(with_plus(query.until), "until")
    return SeriesQuery(query.type, query.stream, fields, since_us, until_us, min(query.points, MAX_POINTS))


async def related(call: Call, query: RelatedRead) -> web.StreamResponse:
    """Respond with a page of the events that have the given correlation id or causation id."""
    ids = {"correlation_id": query.correlation_id, "causation_id": query.causation_id}
    given = [Relation(key, value) for key, value in ids.items() if value is not None]
    if len(given) != 1:
        raise InvalidRequest(
            "give exactly one of `correlation_id` and `causation_id`", pointer="correlation_id"
        )
    scope = Scope(call.access.patterns, call.access.names_system(None))
    page = await call.store.scans.related(
        given[0], scope, query.after, call.page_limit(query.limit), query.direction
    )
    return call.respond_with_data(responses.all_page(page, call.media))


ROUTES: Final[tuple[Route[Any], ...]] = (
    Route(
        "GET",
        "/series",
        series,
        SeriesRead,
        "read",
        "Read a numeric field over time, as minimum, maximum and last value of each interval",
        {200: Response("The intervals that have values", SeriesPoints)},
    ),
    Route(
        "GET",
        "/related",
        related,
        RelatedRead,
        "read",
        "Find the events with a correlation id or a causation id",
        {200: Response("A page of events", responses.AllEvents)},
    ),
)
