"""Finds the positions at which a read can match, from the streams that it may return.

A read by position would otherwise scan the events of all other streams, and the deleted rows that are not removed yet.
"""

# Suppose that a read asks for `door-*`. One door has many events between positions 5,000 and 90,000, and another has
# two, at 17 and 400,000. The result is `Places([17], range(5_000, 90_001), [400_000])`: the read fetches two events
# singly, and scans only the range. It must still apply its filter to each event.

from __future__ import annotations

import json
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import apsw

from shoal.model.reads.query import scope_of, scoped
from shoal.storage.extents import (
    no_payloads,
    reads,
)
from shoal.storage.filters import glob, in_order, literal_start, select
from shoal.storage.queries.placeholders import has_placeholders
from shoal.store.common.ports import Bounds
from shoal.types import MAX_VERSION, EventFilter

LEAST_POSITIONS = 1_024
"""Scanning fewer positions than this is as quick as looking up the streams."""
MOST_STREAMS: Final = 1_000
MOST_NAMES: Final = 20_000
"""The lookup is given up if more than `MOST_STREAMS` match, or if it would compare more than `MOST_NAMES` names."""
FEW_STREAMS: Final = 32
"""Looking up so many streams costs less than a small page. More are looked up only if their events are rare."""
COMMON_EVENTS: Final = 8
"""The wanted events are common if `LEAST_POSITIONS` rows have so many."""
SAMPLED_ROWS: Final = 16
LISTED_EVENTS = 2_000
"""For how many events of the smallest streams the positions are listed one by one."""
_NAMES: Final = "stream s WHERE s.name >= :start AND s.name < :start || x'ff'"
"""The streams whose names begin with `:start`. The byte 0xFF is higher than any byte of UTF-8."""
_MATCHING: Final = "AND s.name GLOB :pattern AND s.name GLOB :wanted"
_POSITION: Final = "(SELECT position FROM event WHERE stream = s.id AND version = {})"


class Places(NamedTuple):
    """Matching events lie in the range `scanned`, or at the ascending positions `before` and `after` it."""

    before: list[int]
    scanned: range
    after: list[int]

    def parts(self, bounds: Bounds, *, stepwise: bool = False) -> Iterator[tuple[Bounds, list[int] | None]]:
        """Yield the parts of `bounds` in the order of the read, each with its positions if they are listed.

        Listed positions come in growing steps, so that a page that is soon full costs little. With `stepwise`, the
        scanned range does too.
        """
        backward = bounds.direction == "backward"
        # Iterating over this tuple gives `before`, `scanned` and `after`. Each is clipped to `bounds`.
        for each in reversed(self) if backward else self:
            left = each[bisect_left(each, bounds.low) : bisect_right(each, bounds.high)][
                :: -1 if backward else 1
            ]
            size = 2 * max(1, bounds.limit) if stepwise or isinstance(left, list) else len(left)
            while step := left[:size]:
                low, high = sorted((step[0], step[-1]))
                yield bounds._replace(low=low, high=high), step if isinstance(step, list) else None
                left = left[size:]
                size *= 4


class _Stream(NamedTuple):
    """A stream's number of readable events, its row id, its first readable version, and its range of positions."""

    events: int
    number: int
    visible_from: int
    low: int
    high: int


def places_of(connection: apsw.Connection, selection: EventFilter, bounds: Bounds) -> Places:
    """Return where in `bounds` the events of `selection` can lie. Streams outside its scope have no influence."""
    everywhere = Places([], range(bounds.low, bounds.high + 1), [])
    if bounds.high - bounds.low < LEAST_POSITIONS:
        return everywhere
    try:
        streams = _streams(connection, selection, bounds)
        return everywhere if streams is None else _places(connection, streams, bounds)
    except apsw.CorruptError:  # a scan does not need these indexes, and the reads that do report the damage
        return everywhere


@reads(no_payloads)
def first_possible(connection: apsw.Connection, selection: EventFilter, bounds: Bounds) -> int:
    """Return the first position of a forward read that can match `selection`, or the position after `bounds`."""
    if has_placeholders(connection):  # a lost event could have been in any stream
        return bounds.low
    return next(
        (part.low for part, _ in places_of(connection, selection, bounds).parts(bounds)), bounds.high + 1
    )


@reads(no_payloads)
def next_position(connection: apsw.Connection, low: int) -> int:
    """Return the first position from `low` on that has a row, or MAX_VERSION. Removals and imports leave long gaps."""
    try:
        return (
            connection.execute("SELECT min(position) FROM event WHERE position >= ?", (low,)).get
            or MAX_VERSION
        )
    except apsw.CorruptError:  # the read that needs this row reports the damage
        return low


def first_rows(connection: apsw.Connection, bounds: Bounds, count: int) -> Bounds:
    """Narrow `bounds` to their first `count` positions, or to about `count` rows where most positions have none."""
    near = bounds.first(count)
    if near == bounds or _distance(connection, bounds, SAMPLED_ROWS) <= 4 * SAMPLED_ROWS:
        return near
    # Whole multiples of `count` keep a page's end from showing a limited token where other streams have an event.
    return bounds.first(-(-_distance(connection, bounds, count) // count) * count)


def _distance(connection: apsw.Connection, bounds: Bounds, rows: int) -> int:
    """Return how many of the first positions of `bounds` are needed to have so many rows, or else all of them."""
    try:
        last: int | None = connection.execute(
            f"SELECT position FROM event WHERE position BETWEEN ? AND ? ORDER BY position {in_order(bounds)} "  # noqa: S608 - constants
            "LIMIT 1 OFFSET ?",
            (bounds.low, bounds.high, rows - 1),
        ).get
    except apsw.CorruptError:  # the read that needs these rows reports the damage
        return rows
    part = bounds if last is None else bounds.through(last)
    return part.high - part.low + 1


def _are_common(connection: apsw.Connection, selection: EventFilter, bounds: Bounds) -> bool:
    """Whether the wanted streams have many of the first events within `bounds`, whatever their types and tags."""
    streams = EventFilter(stream_pattern=selection.stream_pattern, system=selection.system)
    near = first_rows(connection, bounds, LEAST_POSITIONS)._replace(limit=COMMON_EVENTS)
    sql, arguments = select(connection, "1", (), scoped(streams, scope_of(selection)), near)
    found: int = connection.execute(f"SELECT count(*) FROM ({sql})", arguments).get  # noqa: S608 - constants
    return found == COMMON_EVENTS


def _streams(connection: apsw.Connection, selection: EventFilter, bounds: Bounds) -> list[_Stream] | None:
    """Return the matching streams whose events overlap `bounds`, or None if a scan is the better way."""
    execute = connection.execute
    # A stream must match both `wanted`, the pattern of the request, and one pattern of `scope`, which names the streams
    # that the caller may read. An empty scope allows all streams.
    scope = scope_of(selection)
    wanted = selection.stream_pattern or "*"
    # If all streams are wanted, only deleted rows are worth skipping. `reclaim` lists the streams that have some.
    if not scope and wanted == "*" and not execute("SELECT 1 FROM reclaim LIMIT 1").get:
        return None
    # A matching name begins with the text before the first wildcard of each pattern. The longer of the two texts gives
    # the narrower range in the index of names.
    searches: list[dict[str, Any]] = [
        {
            "start": max(literal_start(pattern), literal_start(wanted), key=len),
            "pattern": glob(pattern),
            "wanted": glob(wanted),
        }
        for pattern in scope or (wanted,)
    ]

    def has_more(count: int) -> bool:
        # The names outside a scope must not influence where a page ends.
        sql = f"SELECT 1 FROM {_NAMES} {_MATCHING if scope else ''} LIMIT 1 OFFSET {count}"  # noqa: S608 - constants
        return any(execute(sql, each).get for each in searches)

    if has_more(FEW_STREAMS) and (
        _are_common(connection, selection, bounds) or (not scope and has_more(MOST_NAMES))
    ):
        return None
    found: set[_Stream] = set()
    for search in searches:
        # The query returns one JSON array, in which each item has the fields of `_Stream`.
        rows: Any = execute(
            "SELECT json_group_array(json(item)) FROM (SELECT json_array(s.version + 1 - s.visible_from, s.id, "  # noqa: S608 - constants
            f"s.visible_from, {_POSITION.format('s.visible_from')}, {_POSITION.format('s.version')}) AS item "
            f"FROM {_NAMES} {_MATCHING} AND s.version >= s.visible_from "
            f"AND NOT s.tombstoned AND (:system OR substr(s.name, 1, 1) <> '$') LIMIT {MOST_STREAMS + 1})",
            search | {"system": selection.system},
        ).get
        found.update(map(_Stream._make, json.loads(rows)))
        if len(found) > MOST_STREAMS:
            return None
    if any(None in each for each in found):  # the index lacks an event, so it cannot rule any position out
        return None
    return [each for each in found if each.low <= bounds.high and each.high >= bounds.low]


def _places(connection: apsw.Connection, streams: list[_Stream], bounds: Bounds) -> Places:
    """Choose one range that covers the large streams, and list the events of the small ones that lie outside it."""
    # Streams sort by their number of events. The smallest move to `small` while they fit into `LISTED_EVENTS`.
    large = sorted(streams, reverse=True)
    left = LISTED_EVENTS
    small = []
    while large and large[-1].events <= left:
        small.append(large.pop())
        left -= small[-1].events
    # Without large streams, the range is empty and follows `bounds`, so all listed positions go into `before`.
    low = min((each.low for each in large), default=bounds.high + 1)
    high = max((each.high for each in large), default=bounds.high)
    outside = [(each.number, each.visible_from) for each in small if each.low < low or each.high > high]
    listed = connection.execute(
        "SELECT json_group_array(e.position) FROM json_each(?) j CROSS JOIN event e INDEXED BY event_by_stream "
        "ON e.stream = j.value ->> 0 AND e.version >= j.value ->> 1 WHERE e.position BETWEEN ? AND ?",
        (json.dumps(outside), bounds.low, bounds.high),
    ).get
    positions = sorted(json.loads(listed))
    before, after = [at for at in positions if at < low], [at for at in positions if at > high]
    return Places(before, range(low, high + 1), after)
