"""The route that reads a field as a time series.

`series` validates the request, and `_series` has the store compute one series. For a `stream_pattern`,
`_series_of_streams` does that for a page of streams. Unless the intervals follow the calendar, it first finds one time
range for all of them (`_shared_span`), so that their intervals line up. `_csv` turns either result into a table.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from typing import Annotated, Final, Literal
from urllib.parse import quote

import msgspec
from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

from shoal.base.csv_text import CsvWriter, wall_clock
from shoal.errors import DatabaseCorrupt, InvalidRequest
from shoal.http.protocol.context import Call
from shoal.http.protocol.negotiation import CSV, PLAIN
from shoal.http.protocol.params import (
    WITHOUT_DEFAULT,
    PageLimit,
    Pattern,
    ReadQuery,
    Since,
    Text,
    Until,
)
from shoal.http.protocol.routing import Response, RouteTable
from shoal.model.descriptions.overrides import FieldChange, changed_field
from shoal.model.descriptions.types import FieldOverride
from shoal.model.encoding.names import check_event_type, check_text
from shoal.model.series.series import Fields, Intervals, Series, SeriesQuery, field_path
from shoal.model.time.timestamps import Span, parse_timestamp
from shoal.store.api.series_request import calendar, local_time
from shoal.store.common.ports import Scope, StreamSearch
from shoal.store.series.scans import check_series
from shoal.types import MAX_VERSION, Limits, timestamp

DEFAULT_POINTS: Final = 200
MAX_POINTS: Final = 500
RESPONSE_POINTS: Final = 50_000
"""The maximum number of time series points in one response, summed over all streams."""
SEARCHED_STREAMS: Final = 1_000
"""The maximum number of streams that one time series request examines."""
_TURN_POINTS: Final = 1_000
"""After formatting this many points, a request lets others run."""

Field = Annotated[
    Text,
    Meta(description="A path into `data` with dots between keys, or a JSON pointer if it begins with `/`."),
]
PointLimit = Annotated[
    int,
    Meta(
        ge=1,
        le=MAX_VERSION,
        description=f"The number of intervals, which is {DEFAULT_POINTS} by default and capped at {MAX_POINTS}.",
    ),
]


class SeriesRead(ReadQuery, frozen=True, kw_only=True):
    """Groups the values in `field` into time intervals. One of `type`, `stream` and `stream_pattern` is required.

    `true` and `false` are read as 1 and 0, and a string that contains a decimal number is read as that number. With
    `states`, booleans and short strings are read as text instead. `from` and `until` default to the times of the first
    and the last event. For events that summarise several values, `min_field` and `max_field` name the fields with the
    minimum and the maximum. `previous` asks for the last value before `from`.

    `every`, such as `15m`, `1h`, `1d`, `1w` or `1mo`, replaces `points` by at most 50,000 intervals of the calendar in
    `zone`, which is UTC by default. `offset`, such as `6h`, `5h45m` or `-2h`, moves their starts on that zone's clock.
    `increase` adds how much a counter grew in each interval.
    `time_mean` adds the mean in which each value counts until the next reading or an outage.
    `preview` is JSON with a field's overrides, such as `valid`, and shows the series of `stream` as if they were saved.

    With `stream_pattern`, the response has a series for each of up to `limit` streams, beginning after the id `after`.
    `format=csv` is the same as `Accept: text/csv`. `bom` begins the table with the byte-order mark that Excel needs.
    """

    field: Field
    type: Text | None = None
    stream: Text | None = None
    stream_pattern: Pattern | None = None
    since: Since | None = msgspec.field(default=None, name="from")
    until: Until | None = None
    points: PointLimit | None = None
    every: Text | None = None
    zone: Text | None = None
    increase: bool = False
    min_field: Field | None = None
    max_field: Field | None = None
    states: bool = False
    previous: bool = False
    after: Text | None = None
    limit: Annotated[PageLimit, Meta(extra_json_schema={WITHOUT_DEFAULT: True})] | None = None
    format: Literal["csv"] | None = None
    bom: bool = False
    time_mean: bool = False
    preview: Text | None = None
    offset: Text | None = None


class SeriesPoint(msgspec.Struct, frozen=True, gc=False):
    """The minimum, maximum, mean and last value of the `count` events in one interval.

    `time` is the start of the interval, and `epoch_us` is the same time in microseconds since 1970. `last_epoch_us` is
    the time of the last value. In a series of text values, the values are compared as text, and there is no mean.
    `increase` and `time_mean` appear on request, unless the series is sampled. Old roll-ups have no `time_mean`.
    A direction has neither mean if its readings span more than half a turn.
    `reset` comes with `increase`, and says whether the counter fell and is assumed to have begun again at 0.
    """

    time: str
    epoch_us: int
    min: float | str
    max: float | str
    last: float | str
    count: int
    last_epoch_us: int
    mean: float | UnsetType = UNSET
    increase: float | UnsetType = UNSET
    time_mean: float | UnsetType = UNSET
    reset: bool | UnsetType = UNSET


class PreviousValue(msgspec.Struct, frozen=True):
    """The last value before the requested range, and its time."""

    time: str
    epoch_us: int
    value: float | str


class SeriesPoints(msgspec.Struct, frozen=True, kw_only=True):
    """A time series, with a point for each interval that has values.

    If `sampled` is true, only a sample of the events was read. `lost` appears if damage has destroyed events that
    could have had values, and is their number. `ignored` counts the readings that have failed or were taken out.
    The increases were measured between the readings at `increase_from_us` and `increase_until_us`.
    With `time_mean`, `gaps_from_us` has the times from which there was no value until the next reading.

    `rolled_up_until` and `roll_up_us` appear if the intervals are finer than roll-ups, or not aligned with them. Before
    that time, the values of each `roll_up_us` are in one point. With `every`, `interval_us` is the usual length.

    With `stream_pattern`, `series` replaces `points`. `series` has an item with `stream_id` and `points` for each
    stream that has values, and all items have the same intervals. To get the next page, pass `next` as `after`. On the
    last page, `next` is null. `damaged` names the streams that are left out because their events are damaged.

    Two more fields appear if no event in the range has a value in the requested field. `events_without_value` is the
    number of events in the range. `numeric_fields` suggests alternatives, taken from the last event.
    """

    stream_id: str | UnsetType = UNSET
    points: list[SeriesPoint] | UnsetType = UNSET
    series: list[SeriesPoints] | UnsetType = UNSET
    interval_us: int
    sampled: bool
    previous: PreviousValue | UnsetType = UNSET
    next: str | UnsetType | None = UNSET
    events_without_value: int | UnsetType = UNSET
    numeric_fields: tuple[str, ...] | UnsetType = UNSET
    lost: int | UnsetType = UNSET
    damaged: list[str] | UnsetType = UNSET
    rolled_up_until: str | UnsetType = UNSET
    roll_up_us: int | UnsetType = UNSET
    ignored: int | UnsetType = UNSET
    increase_from_us: int | UnsetType = UNSET
    increase_until_us: int | UnsetType = UNSET
    gaps_from_us: tuple[int, ...] | UnsetType = UNSET


ROUTES: Final = RouteTable()


@ROUTES.add(
    "GET",
    "/series",
    "read",
    "Read a field over time, as minimum, maximum, mean and last value of each interval",
    Response("One series, or one for each stream", SeriesPoints, (*PLAIN, CSV), ("Link",)),
)
async def series(call: Call, query: SeriesRead) -> web.StreamResponse:
    """Respond with a time series of one field's values."""
    checked = _checked(query, call.context.limits)
    checked = checked._replace(every=await calendar(query.every, query.zone, query.offset))
    check_series(checked)
    call.check_stream(query.stream)
    preview = None if query.preview is None else await _previewed(call, checked, query.preview)
    scope = Scope(call.access.patterns, call.access.names_system(query.stream or query.stream_pattern))
    in_csv = call.media == CSV or query.format == "csv"
    lost = await call.store.scans.lost(scope, query.stream, query.stream_pattern)
    if query.stream_pattern is None:
        one = _with_lost(await _series(call, checked, scope, preview, previous=query.previous), lost)
        return (
            await _csv(call, [one], query, checked, {}, one.lost or 0)
            if in_csv
            else call.respond_with_data(one)
        )
    page = _with_lost(await _series_of_streams(call, query, checked, scope, whole=in_csv), lost)
    headers = {"Link": next_link(call, page.next)} if page.next else {}
    if not in_csv:
        return call.respond_with_data(page, headers=headers)
    if page.next and query.limit is None:
        # Refuse instead of returning only the first page, because a CSV file cannot show that it is incomplete.
        raise InvalidRequest(
            "the pattern matches too many streams for one file: narrow it, ask for fewer intervals, "
            "or set `limit` and follow the header `Link`",
            pointer="stream_pattern",
        )
    return await _csv(call, page.series or [], query, checked, headers, page.lost or 0)


async def _previewed(call: Call, query: SeriesQuery, change: str) -> FieldOverride:
    """Return the field's override as it would be after `change`, without saving anything."""
    if query.stream_id is None:
        raise InvalidRequest("an override belongs to one stream: add stream=...", pointer="preview")
    try:
        sent = msgspec.json.decode(change, type=FieldChange)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise InvalidRequest(
            f'write the preview like {{"valid": [-30, 60]}}: {error}', pointer="preview"
        ) from error
    stored = (await call.store.descriptions.index()).field_override(query.stream_id, query.fields.value)
    return changed_field(stored, sent, "preview")


def _with_lost(found: SeriesPoints, lost: int) -> SeriesPoints:
    # `lost` counts the placeholders that are still stored, and `found.lost` those that roll-ups have replaced.
    return msgspec.structs.replace(found, lost=(found.lost or 0) + lost or UNSET)


async def _series(
    call: Call, query: SeriesQuery, scope: Scope, preview: FieldOverride | None = None, *, previous: bool
) -> SeriesPoints:
    in_range = await call.store.scans.series(query, scope, preview)
    preceding = (
        await call.store.scans.preceding(query, scope, preview) if previous else Series({}, 1, sampled=False)
    )
    # This is the last value before the range. Values sort by `clock_us`, which is the time of their event.
    last = max((each.last for each in preceding.points.values()), default=None)
    points = []
    for start_us in in_range.points:
        points.append(_point(in_range, start_us))
        if len(points) % _TURN_POINTS == 0:
            await asyncio.sleep(0)
    # A series is coarse, and has `roll_up_us`, if its roll-ups did not fit into the requested intervals.
    coarse = in_range if in_range.roll_up_us else preceding
    return SeriesPoints(
        points=points,
        rolled_up_until=UNSET if coarse.rolled_up_until_us is None else timestamp(coarse.rolled_up_until_us),
        roll_up_us=coarse.roll_up_us or UNSET,
        lost=in_range.lost or UNSET,
        ignored=in_range.ignored or UNSET,
        increase_from_us=in_range.covered.since_us if in_range.covered else UNSET,
        increase_until_us=in_range.covered.until_us if in_range.covered else UNSET,
        gaps_from_us=in_range.gaps_from_us or UNSET,
        interval_us=in_range.interval_us,
        sampled=in_range.sampled or preceding.sampled,
        previous=UNSET
        if last is None
        else PreviousValue(timestamp(last.clock_us), last.clock_us, last.number),
        events_without_value=in_range.events_without_value or UNSET,
        numeric_fields=in_range.numeric_fields
        if in_range.events_without_value or in_range.numeric_fields
        else UNSET,
    )


def _point(found: Series, start_us: int) -> SeriesPoint:
    summary = found.points[start_us]
    increase = found.increases.get(start_us, math.nan)
    has_increase = math.isfinite(increase)
    low = summary.minimum
    high = summary.maximum
    last = summary.last
    mean = summary.mean
    return SeriesPoint(
        timestamp(start_us),
        start_us,
        low,
        high,
        last.number,
        summary.events,
        last.clock_us,
        UNSET if mean is None else mean,
        increase if has_increase else UNSET,
        found.time_means.get(start_us, UNSET),
        start_us in found.resets if has_increase else UNSET,
    )


async def _series_of_streams(
    call: Call, requested: SeriesRead, query: SeriesQuery, scope: Scope, *, whole: bool
) -> SeriesPoints:
    """Return a page with a series for each stream that matches the pattern and has values.

    A damaged stream is named and left out, unless the page must be `whole`, or would have no series.
    """
    # A page ends when `SEARCHED_STREAMS` streams were examined, when it has `limit` series, or before the series that
    # would exceed `RESPONSE_POINTS`. `next_after` is then the stream after which the next page begins.
    search = StreamSearch(pattern=requested.stream_pattern, after=requested.after)
    names = await call.store.scans.stream_ids(search, scope, SEARCHED_STREAMS + 1)
    next_after = names[SEARCHED_STREAMS - 1] if len(names) > SEARCHED_STREAMS else None
    queries = [query._replace(stream_id=name) for name in names[:SEARCHED_STREAMS]]
    limit = min(requested.limit or SEARCHED_STREAMS, RESPONSE_POINTS // query.points)
    damaged: dict[str, DatabaseCorrupt] = {}
    # Make the time range cover `limit + 1` streams. The loop below learns that there is a next page only if the extra
    # stream has points in that range.
    span = None if query.every else await _shared_span(call, query, queries, scope, limit + 1, damaged)
    previous = requested.previous and query.since_us is not None
    page_series: list[SeriesPoints] = []
    # This has (`rolled_up_until`, `roll_up_us`) of each stream whose roll-ups do not fit into the intervals.
    coarse: list[tuple[str, int]] = []
    sampled = False
    without_value = 0
    point_count = 0
    lost = 0
    ignored = 0
    suggested: tuple[str, ...] = ()
    for name, stream_query in zip(names, queries, strict=False):
        if name in damaged:
            continue
        try:
            one = await _series(
                call,
                stream_query._replace(**span._asdict()) if span else stream_query,
                scope,
                previous=previous,
            )
        except DatabaseCorrupt as error:
            damaged[name] = error
            continue
        if one.points or one.previous:
            point_count += len(one.points or ())
            if len(page_series) == limit or (page_series and point_count > RESPONSE_POINTS):
                next_after = page_series[-1].stream_id or None
                break
            page_series.append(msgspec.structs.replace(one, stream_id=stream_query.stream_id, lost=UNSET))
        if one.rolled_up_until and one.roll_up_us:
            coarse.append((one.rolled_up_until, one.roll_up_us))
        sampled |= one.sampled
        lost += one.lost or 0
        ignored += one.ignored or 0
        without_value += one.events_without_value or 0
        suggested = suggested or one.numeric_fields or ()
    if damaged and (whole or not page_series):
        raise next(iter(damaged.values()))
    interval_us = Intervals(span or Span(0, 0), query.points, query.every).length_us
    page = SeriesPoints(
        series=page_series,
        interval_us=interval_us,
        sampled=sampled,
        next=next_after,
        lost=lost or UNSET,
        ignored=ignored or UNSET,
        damaged=[*damaged] or UNSET,
    )
    if coarse:
        times, lengths = zip(*coarse, strict=True)
        page = msgspec.structs.replace(page, rolled_up_until=max(times), roll_up_us=max(lengths))
    # Other fields are suggested only if no stream has a value.
    if page_series or not (without_value or suggested):
        return page
    return msgspec.structs.replace(
        page, events_without_value=without_value or UNSET, numeric_fields=suggested
    )


async def _shared_span(
    call: Call,
    query: SeriesQuery,
    queries: list[SeriesQuery],
    scope: Scope,
    limit: int,
    damaged: dict[str, DatabaseCorrupt],
) -> Span | None:
    """Return a common time range for the series in `queries`.

    If the request gives both start and end, they are used. A missing start or end is taken from the data of the first
    `limit` non-empty series. Returns None if it cannot be found because all series are empty. Streams that
    cannot be read are added to `damaged`.
    """
    times = [time for time in (query.since_us, query.until_us) if time is not None]
    for each in queries if len(times) < 2 else ():
        try:
            # An outline is the same series with a single interval, which is enough to learn its first and last time.
            outline = await call.store.scans.series(each.outline(), scope)
        except DatabaseCorrupt as error:
            damaged[each.stream_id or ""] = error
        else:
            # The range also covers the readings that have failed or were taken out, although they are in no point.
            if outline.ignored and outline.span:
                times += outline.span
            # An outline has at most one point, so `limit` counts streams.
            for start_us, summary in outline.points.items():
                times += (start_us, summary.last.clock_us)
                limit -= 1
        if not limit:
            break
    return query.span(Span(min(times), max(times))) if len(times) >= 2 else None


def next_link(call: Call, after: str) -> str:
    """Return a `Link` header that repeats the request for the streams after the id `after`."""
    path, _, query = call.request.raw_path.partition("?")
    kept = [part for part in query.split("&") if part and not part.startswith("after=")]
    query = quote(
        "&".join([*kept, f"after={quote(after, safe='')}"]), safe="&=%+:*/", errors="surrogateescape"
    )
    return f'<{path}?{query}>; rel="next"'


async def _csv(
    call: Call,
    found: list[SeriesPoints],
    query: SeriesRead,
    checked: SeriesQuery,
    headers: dict[str, str],
    lost: int,
) -> web.StreamResponse:
    """Respond with one CSV row per stream and time interval.

    The column `lost` is added only if events were lost, `increase` and `time_mean` only on request, and `roll_up_us`
    only if roll-ups did not fit into the intervals. `reset` is added if a point has one. `local_time` comes with a
    zone.
    """
    is_coarse = any(one.roll_up_us for one in found)
    wanted = {
        "increase": query.increase,
        "time_mean": query.time_mean,
        "roll_up_us": is_coarse,
        "lost": lost,
        "reset": any(point.reset for one in found for point in one.points or ()),
        "local_time": query.zone,
    }
    extra_columns = [name for name in wanted if wanted[name]]
    rows: dict[int, list[tuple[object, ...]]] = defaultdict(list)
    for one in found:
        name = one.stream_id or query.stream
        for index, point in enumerate(one.points or ()):
            values = (point.min, point.max, None if point.mean is UNSET else point.mean, point.last)
            extra = {
                "increase": None if point.increase is UNSET else point.increase,
                "time_mean": None if point.time_mean is UNSET else point.time_mean,
                "roll_up_us": one.roll_up_us if point.time < (one.rolled_up_until or "") else None,
                "lost": lost,
                "reset": None if point.reset is UNSET else point.reset,
                "local_time": query.zone and wall_clock(local_time(point.epoch_us, checked)),
            }
            rows[point.epoch_us].append(
                (name, point.time, *values, point.count, one.sampled, *map(extra.get, extra_columns))
            )
            if index % _TURN_POINTS == 0:
                await asyncio.sleep(0)  # a large table must not block other requests
    columns = ("stream_id", "time", "min", "max", "mean", "last", "count", "sampled", *extra_columns)
    table = CsvWriter(columns, bom=query.bom)
    # Without a row, the table could not show that events were lost.
    if lost and not rows:
        # The time and the four values are empty, the count is 0, and nothing is sampled.
        table.add((query.stream, *[None] * 5, 0, False, *map({"lost": lost}.get, extra_columns)))
    # Grafana splits a table into one line for each stream only if the rows are sorted by time.
    for start_us in sorted(rows):
        for row in rows.pop(start_us):
            table.add(row)
        await asyncio.sleep(0)
    return call.respond_with_bytes(table.take().encode(), f"{CSV}; charset=utf-8", headers)


def _checked(query: SeriesRead, limits: Limits) -> SeriesQuery:
    """Validate the query parameters and convert them to a `SeriesQuery`. Raises InvalidRequest."""
    if query.type is None and query.stream is None and query.stream_pattern is None:
        raise InvalidRequest(
            "specify which events to read: add type=..., stream=... or stream_pattern=...", pointer="type"
        )
    if query.type is not None:
        check_event_type(query.type, limits, "type")
    if query.stream_pattern is not None:
        check_text(query.stream_pattern, limits.stream_id_bytes, "stream_pattern")
        if query.stream is not None:
            raise InvalidRequest("give either `stream` or `stream_pattern`", pointer="stream_pattern")
    elif query.after is not None or query.limit is not None:
        name = "limit" if query.after is None else "after"
        raise InvalidRequest(
            f"`{name}` applies only when reading the streams of a pattern: add stream_pattern=...",
            pointer=name,
        )
    if query.after is not None:
        check_text(query.after, limits.stream_id_bytes, "after")
    if query.states and (query.min_field or query.max_field):
        raise InvalidRequest(
            "states are not summarised: leave out `min_field` and `max_field`", pointer="states"
        )
    if query.every is not None and query.points is not None:
        raise InvalidRequest("give either `every` or `points`", pointer="every")
    fields = Fields(
        field_path(query.field, "field"),
        None if query.min_field is None else field_path(query.min_field, "min_field"),
        None if query.max_field is None else field_path(query.max_field, "max_field"),
        query.states,
    )
    since_us = None if query.since is None else parse_timestamp(query.since, "from")
    until_us = None if query.until is None else parse_timestamp(query.until, "until")
    # With `every`, the calendar decides the intervals. The 1 keeps `points` from limiting the streams on a page.
    points = 1 if query.every else min(query.points or DEFAULT_POINTS, MAX_POINTS)
    return SeriesQuery(
        query.type,
        query.stream,
        fields,
        since_us,
        until_us,
        points,
        increase=query.increase,
        time_mean=query.time_mean,
    )
