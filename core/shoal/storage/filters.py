"""Translates a read's filter to SQL.

A filter becomes one or more *branches*. Each branch is a statement that scans a single index range, however large the
store is. The SQL fragments refer to an event as `e`, its stream as `s` and its type as `t`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any, Final

import apsw

from shoal.model.reads.query import (
    BOARD_READINGS,
    BOARD_STREAMS,
    excluded_by,
    hides_board_readings,
    items_of,
    scope_of,
)
from shoal.model.rows import POSITION, Row
from shoal.model.time.timestamps import Span, span_of
from shoal.storage.extents import (
    about_stream,
    reads,
)
from shoal.storage.tables.time_index import CLOCK_US, HAPPENED_US, has_times
from shoal.store.common.pages import take
from shoal.store.common.ports import Bounds, ScanView
from shoal.types import EventFilter, QueryItem

READABLE = "e.version >= s.visible_from AND s.tombstoned = 0"
JOINS = "JOIN stream s ON s.id = e.stream JOIN type t ON t.id = e.type"
EVERYTHING = f"event e {JOINS} WHERE 1"
_FIELDS = (
    "e.version, e.position, e.event_id, t.name, e.epoch_us, e.data, e.content_type, "
    f"e.metadata, e.metadata_type, e.tags, {CLOCK_US}"
)
_JOINED_TAGS = 8

Branch = tuple[str, tuple[Any, ...]]
"""The SQL that follows FROM, and its arguments. It ends in a WHERE clause, which `select` extends with AND."""


def in_order(bounds: Bounds) -> str:
    """The SQL keyword for the requested order."""
    return "DESC" if bounds.direction == "backward" else "ASC"


def fields(connection: apsw.Connection) -> str:
    """Return the SQL column list for a `shoal.model.rows.Row`, without the first column, the stream name."""
    # A database with an older schema lacks the column `occurred_us`.
    return f"{_FIELDS}, {'e.occurred_us' if has_times(connection) else 'NULL'}"


def happened_at(connection: apsw.Connection) -> str:
    """SQL for an event's `clock_time`, in microseconds."""
    return HAPPENED_US if has_times(connection) else CLOCK_US


def happened_in(connection: apsw.Connection, span: Span | None) -> tuple[str, tuple[int, ...]]:
    """Return an SQL condition that limits an event's time to `span`, and the arguments of that condition."""
    if span is None:
        return "", ()
    return f" AND {happened_at(connection)} BETWEEN ? AND ?", span


def all_branches(connection: apsw.Connection, selection: EventFilter) -> list[Branch]:
    """Return the distinct index scans that together find the events of `selection`.

    If `selection` matches all events, return one full scan.
    """
    items = items_of(selection)
    if items is None:
        return [(EVERYTHING, ())]
    return list(dict.fromkeys(branch for item in items for branch in _branches(connection, item)))


def _branches(connection: apsw.Connection, item: QueryItem) -> list[Branch]:
    """Return the FROM clauses, with their arguments, that find the events matching `item`.

    There are two query plans: a single clause that scans the item's rarest tag, or one clause per event type. The plan
    that scans fewer events is chosen.
    """
    types = _numbers(connection, "type", item.types)
    tags = _numbers(connection, "tag", item.tags)
    # Nothing can match if the store lacks one of the tags, or all of the types.
    if len(tags) < len(set(item.tags)) or (item.types and not types):
        return []
    # Each pair is (id, event count), so the rarest tag comes first. The table `tagged` has a row for each tag of each
    # event, and the scan of the rarest tag calls it `a`.
    tags.sort(key=lambda numbered: numbered[1])
    if tags and (not types or tags[0][1] <= sum(events for _, events in types)):
        joins, where, arguments = _having_tags("a", [tag for tag, _ in tags[1:]])
        sql = f"tagged a JOIN event e ON e.position = a.position{joins} {JOINS} WHERE a.tag = ?{where}"
        # In the SQL, the scanned tag comes after the joined tags and before the counted ones.
        arguments = (*arguments[:_JOINED_TAGS], tags[0][0], *arguments[_JOINED_TAGS:])
        if types:
            sql += f" AND e.type IN ({_marks(types)})"
            arguments += tuple(number for number, _ in types)
        return [(sql, arguments)]
    joins, where, arguments = _having_tags("e", [tag for tag, _ in tags])
    sql = f"event e INDEXED BY event_by_type{joins} {JOINS} WHERE e.type = ?{where}"
    return [(sql, (*arguments[:_JOINED_TAGS], number, *arguments[_JOINED_TAGS:])) for number, _ in types]


def _having_tags(driver: str, tags: Sequence[int]) -> tuple[str, str, tuple[int, ...]]:
    """Return (joins, condition, arguments): the SQL that limits a query to events with all of `tags`.

    SQLite joins at most 64 tables, so only the rarest tags get a join each. A counting subquery checks the rest.
    """
    # `driver` is the alias of the table that the query scans, which supplies the positions to check.
    joined = tags[:_JOINED_TAGS]
    counted = tags[_JOINED_TAGS:]
    joins = "".join(
        f" JOIN tagged b{i} ON b{i}.tag = ? AND b{i}.position = {driver}.position" for i in range(len(joined))
    )
    where = ""
    if counted:
        where = (
            f" AND (SELECT count(*) FROM tagged c WHERE c.tag IN ({_marks(counted)}) "  # noqa: S608 - constants
            f"AND c.position = {driver}.position) = {len(counted)}"
        )
    return joins, where, (*joined, *counted)


def _marks(values: Sequence[object]) -> str:
    return ",".join("?" * len(values))


def _numbers(connection: apsw.Connection, table: str, names: Sequence[str]) -> list[tuple[int, int]]:
    """Look up event types or tags by name in `table`. Return (id, event count) for each name that is found."""
    found: list[tuple[int, int]] = []
    for name in dict.fromkeys(names):
        row = connection.execute(f"SELECT id, events FROM {table} WHERE name=?", (name,)).fetchone()  # noqa: S608
        if row is not None:
            number, events = row
            found.append((number, events))
    return found


def select(
    connection: apsw.Connection,
    columns: str,
    source: str,
    arguments: tuple[Any, ...],
    selection: EventFilter,
    bounds: Bounds,
    listed: Sequence[int] | None = None,
) -> tuple[str, tuple[Any, ...]]:
    """Build the SELECT statement for one index scan, limited to readable events within the position bounds.

    If positions are `listed`, only those are looked up.
    """
    scanned_column = "a.position" if source.startswith("tagged") else "e.position"
    extra: tuple[Any, ...] = (bounds.low, bounds.high)
    within = "BETWEEN ? AND ?"
    if listed is not None:
        within = "IN (SELECT value FROM json_each(?) WHERE value BETWEEN ? AND ?)"
        extra = (json.dumps(listed), *extra)
    sql = f"SELECT {columns} FROM {source} AND {scanned_column} {within} AND {READABLE}"  # noqa: S608
    if not selection.system:
        sql += " AND substr(s.name, 1, 1) <> '$'"
    if selection.stream_pattern is not None:
        sql += " AND s.name GLOB ?"
        extra += (glob(selection.stream_pattern),)
    if patterns := scope_of(selection):
        sql += f" AND {in_scope('?')}"
        extra += (globs(patterns),)
    for pattern in excluded_by(selection):
        sql += " AND s.name NOT GLOB ?"
        extra += (glob(pattern),)
    if hides_board_readings(selection):
        sql += f" AND NOT (t.name IN ({_marks(BOARD_READINGS)}) AND s.name GLOB ?)"
        extra += (*BOARD_READINGS, BOARD_STREAMS)
    when, times = happened_in(connection, span_of(selection))
    sql = sql + when
    extra = extra + times
    return f"{sql} ORDER BY {scanned_column} {in_order(bounds)} LIMIT ?", (*arguments, *extra, bounds.limit)


@reads(about_stream)
def version_after(connection: apsw.Connection, stream_id: str, position: int) -> int | None:
    """Return the version of the stream's first event after `position`, or None if the stream is unknown.

    If there is no such event, return the version that the next event will have.
    """
    found = connection.execute("SELECT id, version FROM stream WHERE name = ?", (stream_id,)).fetchone()
    if found is None:
        return None
    number, last = found
    # Positions rise with versions, so a binary search over the versions avoids reading the whole stream.
    low, high = 0, last + 1
    while low < high:
        middle = (low + high) // 2
        row = connection.execute(
            "SELECT version, position FROM event WHERE stream = ? AND version >= ? ORDER BY version LIMIT 1",
            (number, middle),
        ).fetchone()
        # Events may have been removed, so the row can have a later version than `middle`. If there is no row, the
        # made-up position sends the search to the lower half.
        version, found_at = row or (high, position + 1)
        if found_at > position:
            high = middle
        else:
            low = version + 1
    return low


def page_of(rows: Iterable[Any], bounds: Bounds) -> tuple[list[Row], int]:
    """Return one page of `rows`, and the position up to which the search is complete."""
    taken, full = take(rows, bounds.max_bytes)
    if full or len(taken) == bounds.limit:
        return taken, taken[-1][POSITION]
    return taken, bounds.low if bounds.direction == "backward" else bounds.high


def glob_literal(text: str) -> str:
    """Escape `text` to make a GLOB pattern that matches only that text."""
    return "".join(f"[{c}]" if c in "*?[" else c for c in text)


def literal_start(pattern: str) -> str:
    """Return the text with which every name that matches a pattern begins."""
    return pattern.partition("*")[0].partition("?")[0]


def glob(pattern: str) -> str:
    """Convert a pattern with the wildcards `*` and `?` to a GLOB pattern, in which `[` must be escaped."""
    return pattern.replace("[", "[[]")


def globs(patterns: Iterable[str]) -> str:
    """Encode stream patterns as the JSON array of GLOB patterns that `in_scope` expects."""
    return json.dumps([*map(glob, patterns)])


def in_scope(parameter: str) -> str:
    """Return an SQL condition that is true if the name of stream `s` matches any of several GLOB patterns.

    `parameter` names the SQL parameter that holds the patterns as a JSON array.
    """
    return f"EXISTS (SELECT 1 FROM json_each({parameter}) WHERE s.name GLOB value)"  # noqa: S608 - constants


# -- shared by the reads that scan payloads --------------------------------------------------------

COST: Final = (
    "(length(e.data) * iif(e.content_type IS NULL, 1, 8) "
    "+ ifnull(length(e.metadata), 0) * iif(e.metadata_type IS NULL, 1, 8))"
)
"""An SQL expression that estimates the cost of reading an event, measured in bytes of JSON.

Each byte of a non-JSON payload counts as eight, because decoding CBOR is slower. SQLite gets the lengths from the row
header, so it does not read the payloads.
"""

VISIBLE: Final = (
    f"{READABLE} AND (:system OR substr(s.name, 1, 1) <> '$') "  # noqa: S608 - constants
    f"AND (:globs = '[]' OR {in_scope(':globs')}) "
    "AND (s.name NOT IN (SELECT key FROM json_each(:hidden)) "
    "OR e.version >= (SELECT value FROM json_each(:hidden) WHERE key = s.name))"
)
"""An SQL condition: the event is not deleted, and the caller may see its stream.

`:hidden` covers the deletes that SQLite has not committed yet. It maps their streams to the first readable version.
"""


def visible_arguments(view: ScanView) -> dict[str, Any]:
    """The arguments of `VISIBLE`."""
    return {
        "system": view.scope.system,
        "globs": globs(view.scope.patterns),
        "hidden": json.dumps(view.hidden),
    }


def scalar(connection: apsw.Connection, sql: str, **arguments: Any) -> Any:
    """Run a statement that selects a single value, and return that value, or None if there is no row."""
    return connection.execute(sql, arguments).get
