"""Queries for the events of all streams, in order of position."""

# A read returns its rows and `reached`, the position up to which it has searched. A page may be short or empty although
# more events match, and the caller then continues beyond `reached`. `event_rows` narrows the search in three layers:
#
# 1. With a range of time, `read_within` skips the positions that the time index rules out.
# 2. `_page_from_places` skips those where the wanted streams have no events. `Places` has one range that must be
#    `scanned`, and lists single positions before and after it.
# 3. `_page_from_range` runs the SQL, with one *branch* for each range of an index that the types and tags need.
#
# `@reads` declares on which events a result depends, so that a damaged store refuses only the affected reads. Its
# function gets the result (None after a failure) and the query's arguments. `search` declares all searched positions.

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import apsw

from shoal.model.delivery.selectors import Selector
from shoal.model.machine.sizes import row_bytes
from shoal.model.reads.query import items_of, scope_of
from shoal.model.rows import POSITION, Row
from shoal.model.time.timestamps import span_of
from shoal.storage.extents import (
    Extent,
    no_payloads,
    reads,
    search,
)
from shoal.storage.filters import (
    JOINS,
    READABLE,
    Branches,
    Sql,
    all_branches,
    fields,
    page_of,
    select,
    version_after,
)
from shoal.storage.queries.placeholders import (
    has_placeholders,
    merged,
    placeholders,
)
from shoal.storage.queries.places import LEAST_POSITIONS, Places, first_rows, places_of
from shoal.storage.tables.time_index import CLOCK_US, read_within
from shoal.store.common.pages import take
from shoal.store.common.ports import Bounds
from shoal.types import EventFilter

SCAN_ROWS = 20_000
"""The number of rows scanned per page when the only filter is a stream pattern."""
SCOPED_POSITIONS = 100_000
"""How many positions one page of a read by type or tag searches, if the token is limited to some streams.

The limit counts positions, not index entries. Otherwise the `next` cursor would reveal how many matching events are in
streams that the token may not read.
"""
_NOT_HIDDEN = (
    " AND (s.name NOT IN (SELECT key FROM json_each(?)) "
    "OR e.version >= (SELECT value FROM json_each(?) WHERE key = s.name))"
)


def last_event_us(connection: apsw.Connection) -> int | None:
    """Return when the last event was recorded, with clock corrections applied, or None if there are no events."""
    sql = f"SELECT {CLOCK_US} FROM event e ORDER BY e.position DESC LIMIT 1"  # noqa: S608 - a constant
    time_us: int | None = connection.execute(sql).get
    return time_us


@reads(lambda found, selection, bounds: search(found, bounds, span_of(selection)))
def event_rows(connection: apsw.Connection, selection: EventFilter, bounds: Bounds) -> tuple[list[Row], int]:
    """Return the matching readable events in the requested order, and the last position that was scanned.

    The result includes the placeholders of lost events that could have matched.
    """
    span = span_of(selection)
    places = places_of(connection, selection, bounds)
    read = partial(_page_from_places, connection, selection, all_branches(connection, selection), places)
    # If all places are listed singly, there is no scan that the time index could shorten.
    rows, reached = (
        read(bounds) if span is None or not places.scanned else read_within(connection, span, bounds, read)
    )
    if not has_placeholders(connection):
        return rows, reached
    # Add only the placeholders among the positions that this page has covered.
    part = bounds.through(reached)
    return page_of(merged(rows, placeholders(connection, selection, part), part), part)


def _page_from_places(
    connection: apsw.Connection,
    selection: EventFilter,
    groups: Sequence[Branches],
    places: Places,
    bounds: Bounds,
) -> tuple[list[Row], int]:
    """Read one page from the parts of `bounds` in which events can match."""
    backward = bounds.direction == "backward"
    found: list[Row] = []
    # A merge needs the next match of every branch. One that has few would search to the store's end for each page. A
    # limited token's search is short anyway, and must not depend on the numbers of other streams' events.
    rejects = [branch.rejects for branches in groups for branch in branches]
    stepwise = len(rejects) > 1 and sum(rejects) > LEAST_POSITIONS and not scope_of(selection)
    for part, listed in places.parts(bounds, stepwise=stepwise):
        left = bounds.limit - len(found)
        left_bytes = bounds.max_bytes - sum(map(row_bytes, found))
        if found and (left <= 0 or left_bytes <= 0):
            return found, found[-1][POSITION]
        rows, reached = _page_from_range(
            connection, selection, groups, part._replace(limit=left, max_bytes=left_bytes), listed
        )
        found += rows
        if reached != (part.low if backward else part.high):
            return found, reached
    if len(found) == bounds.limit:
        return found, found[-1][POSITION]
    return found, bounds.low if backward else bounds.high


def _page_from_range(
    connection: apsw.Connection,
    selection: EventFilter,
    groups: Sequence[Branches],
    bounds: Bounds,
    listed: list[int] | None,
) -> tuple[list[Row], int]:
    """Return one page of events in position order. A scan with a stream filter covers a limited range.

    `listed` has the only positions that can match, if they are known.
    """
    # A filter on streams may reject any number of rows, so the range is shortened. `items_of` is None if there is no
    # filter on types or tags, and `scope_of` has the patterns of streams to which the caller's token is limited.
    if listed is None and items_of(selection) is None:
        if selection.stream_pattern is not None or scope_of(selection):
            bounds = first_rows(connection, bounds, SCAN_ROWS)
    elif listed is None and scope_of(selection):
        bounds = first_rows(connection, bounds, SCOPED_POSITIONS)
    if len(groups) == 1:
        columns = f"s.name, {fields(connection)}"
        return page_of(
            connection.execute(*select(connection, columns, groups[0], selection, bounds, listed)), bounds
        )
    # Merge the positions of the statements first, so that only one page of events is read.
    positions = _positions(
        connection, [select(connection, "e.position", each, selection, bounds, listed) for each in groups]
    )
    chosen = sorted(positions, reverse=bounds.direction == "backward")[: bounds.limit]
    rows = connection.execute(
        f"SELECT s.name, {fields(connection)} FROM json_each(?) j JOIN event e ON e.position = j.value {JOINS} "  # noqa: S608 - constants
        "ORDER BY j.key",
        (json.dumps(chosen),),
    )
    return page_of(rows, bounds)


def _positions(connection: apsw.Connection, statements: Iterable[Sql]) -> set[int]:
    """Return the positions that any of the statements selects."""
    found: set[int] = set()
    for sql, arguments in statements:
        listed = connection.execute(f"SELECT json_group_array(position) FROM ({sql})", arguments).get  # noqa: S608 - constants
        found.update(json.loads(listed))
    return found


@reads(lambda found, *_: Extent(rows=found[0] if found else ()))
def events_at(
    connection: apsw.Connection, positions: Iterable[int], max_bytes: int
) -> tuple[list[Row], int | None]:
    """Return the readable events at `positions` in ascending order, and where reading stopped.

    Reading stops once `max_bytes` have been read, but always returns at least one event. The second value is then the
    last returned event's position. It is None if the byte limit was not reached.
    """
    # CROSS JOIN returns the rows in the order of the sorted positions. ORDER BY would make SQLite copy the rows into a
    # temporary table to sort them.
    rows = connection.execute(
        f"SELECT s.name, {fields(connection)} FROM json_each(?) j CROSS JOIN event e ON e.position = j.value {JOINS} "  # noqa: S608 - constants
        f"WHERE {READABLE}",
        (json.dumps(sorted(positions)),),
    )
    found, full = take(rows, max_bytes)
    return found, found[-1][POSITION] if full else None


@reads(no_payloads)
def matching_positions(
    connection: apsw.Connection, selector: Selector, bounds: Bounds, hidden: Mapping[str, int]
) -> list[int]:
    """Return the first positions within `bounds` whose events match `selector`, without reading payloads.

    `hidden` lists the streams with deletions that are not committed to SQLite yet. It maps each of these streams to its
    first readable version.
    """
    if (stream_id := selector.stream_id) is None:
        deleted = (json.dumps(hidden),) * 2
        statements = [
            select(connection, "e.position", each, selector.selection, bounds, also=(_NOT_HIDDEN, deleted))
            for each in all_branches(connection, selector.selection)
        ]
    else:
        sql = (
            "SELECT e.position FROM stream s CROSS JOIN event e ON e.stream = s.id WHERE s.name = ? "
            "AND NOT s.tombstoned AND e.version >= max(s.visible_from, ?) ORDER BY e.version LIMIT ?"
        )
        # A stream is indexed by version, so the lower bound is translated into one. The upper bound is applied last.
        first = max(version_after(connection, stream_id, bounds.low - 1) or 0, hidden.get(stream_id, 0))
        statements = [(sql, (stream_id, first, bounds.limit))]
    found = _positions(connection, statements)
    # A lost event could have had any type or tags, so its placeholder is added. The query of a single stream filters by
    # neither, and has found that stream's placeholders already.
    if stream_id is None:
        found.update(row[POSITION] for row in placeholders(connection, selector.selection, bounds, hidden))
    return sorted(position for position in found if position <= bounds.high)[: bounds.limit]
