"""Queries that check the condition of an append: whether any event, even a removed one, matches a query."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType

import apsw

from shoal.model.machine.removed_positions import NOTHING_REMOVED, Removed, last_match
from shoal.model.rows import POSITION, STREAM_ID, VERSION
from shoal.storage.extents import (
    Extent,
    no_payloads,
    reads,
)
from shoal.storage.filters import (
    Branches,
    all_branches,
    select,
)
from shoal.storage.queries.placeholders import (
    placeholders,
)
from shoal.storage.tables.deletions_db import has_deletions, last_removed
from shoal.store.common.ports import Bounds, Hit
from shoal.types import EventFilter, Query

FIRST_RANGE = 4_096
"""`first_match` searches the events in ranges of positions. This is the size of the first range."""


@reads(lambda hit, _query, low, high, *_: Extent(positions=(low, hit.position if hit else high)))
def first_match(
    connection: apsw.Connection,
    query: Query,
    low: int,
    high: int,
    hidden: Mapping[str, int] = MappingProxyType({}),
    removed: Removed = NOTHING_REMOVED,
) -> Hit | None:
    """Return the first readable event from position `low` to `high` that matches `query`, or None.

    A placeholder counts as a match, because the lost event could have had any type and tags.

    Removed events cannot be tested exactly. If no readable event matches but a removed event might have, the result is
    a `Hit` without a stream id.

    Two arguments describe changes that are not yet committed to SQLite. `hidden` maps each newly deleted stream to its
    first readable version. `removed` describes newly removed events.
    """
    selection = EventFilter(query=query, system=True)
    high = min(high, connection.execute("SELECT max(position) FROM event").get or 0)
    lost = next(placeholders(connection, selection, Bounds(low, high, "forward", 1, 0), hidden), None)
    if lost is not None:
        high = lost[POSITION] - 1
    # A *branch* is the SQL for one scan of an index, such as that for one type. Together they find all matches.
    groups = all_branches(connection, selection)
    # The ranges grow, so that an early match in one branch spares the others a search of the whole store.
    start = low
    width = FIRST_RANGE
    while start <= high:
        # SQLite takes a limit of -1 rows for no limit.
        bounds = Bounds(start, min(high, start + width - 1), "forward", -1, 0)
        found = _first_in(connection, groups, selection, bounds, hidden)
        if found is not None:
            return found
        start += width
        width *= 8
    if lost is not None:
        return Hit(lost[POSITION], lost[STREAM_ID], lost[VERSION], lost=True)
    position = removed_match(connection, query, low - 1, removed)
    return None if position is None else Hit(position, None, 0)


@reads(no_payloads)
def removed_match(
    connection: apsw.Connection, query: Query, after: int, removed: Removed = NOTHING_REMOVED
) -> int | None:
    """Return the highest position above `after` at which a removed event may have matched `query`, or None.

    `removed` describes recent removals that are not yet committed to SQLite.
    """
    if not has_deletions(connection):
        return None
    # Of removed events, the store remembers only the last position for each type and each tag. `last_match` asks for
    # those that the query needs, as in ("tag", name), and gets the later of what SQLite and memory have.
    position = last_match(
        query, lambda kind, name: max(last_removed(connection, kind, name), removed.last_of(kind, name))
    )
    return position if position > after else None


def _first_in(
    connection: apsw.Connection,
    groups: Iterable[Branches],
    selection: EventFilter,
    bounds: Bounds,
    hidden: Mapping[str, int],
) -> Hit | None:
    best: Hit | None = None
    for branches in groups:
        if bounds.high < bounds.low:
            break
        rows = connection.execute(
            *select(connection, "e.position, s.name, e.version", branches, selection, bounds)
        )
        best = next(
            (Hit(at, name, version) for at, name, version in rows if version >= hidden.get(name, 0)), best
        )
        if best is not None:
            bounds = bounds._replace(high=best.position - 1)  # only an earlier match can be better
    return best
