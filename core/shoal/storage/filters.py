"""Translates a read's filter to SQL.

The types and tags of a filter become *branches*. Each branch selects positions from a single range of an index, however
large the store is. A statement merges its branches as it goes, so it reads no more of each than its page needs. The SQL
fragments refer to an event as `e`, its stream as `s` and its type as `t`.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from operator import itemgetter
from typing import Any, Final, NamedTuple

import apsw
import msgspec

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
_FIELDS = (
    "e.version, e.position, e.event_id, t.name, e.epoch_us, e.data, e.content_type, "
    f"e.metadata, e.metadata_type, e.tags, {CLOCK_US}"
)
_JOINED_TAGS = 8
MERGED_BRANCHES = 128
"""How many branches one statement merges. SQLite allows 500, but apsw caches only statements of up to 16 kB."""

Sql = tuple[str, tuple[Any, ...]]
"""A piece of SQL, and its arguments."""
_Numbers = Mapping[str, tuple[int, int]]
"""The id and the number of events of each type or tag."""


class Branch(NamedTuple):
    """A statement that selects `a.position`, and ends in a WHERE clause. It `rejects` at most so many entries."""

    sql: str
    arguments: tuple[Any, ...]
    rejects: int


Branches = Sequence[Branch]
"""The branches of one statement. Without any, it scans all events."""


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


def all_branches(connection: apsw.Connection, selection: EventFilter) -> list[Branches]:
    """Return the branches that together find the events of `selection`, in groups that fit into one statement.

    The list is empty if no event can match.
    """
    items = items_of(selection)
    if items is None:
        return [()]
    types = _numbers(connection, "type", {name for item in items for name in item.types})
    tags = _numbers(connection, "tag", {name for item in items for name in item.tags})
    branches = [*dict.fromkeys(branch for item in items for branch in _branches(item, types, tags))]
    return [branches[at : at + MERGED_BRANCHES] for at in range(0, len(branches), MERGED_BRANCHES)]


def _branches(item: QueryItem, known_types: _Numbers, known_tags: _Numbers) -> list[Branch]:
    """Return the branches that find the events matching `item`.

    There are two query plans: a single branch that scans the item's rarest tag, or one branch per event type. The plan
    that scans fewer events is chosen.
    """
    types = [known_types[name] for name in dict.fromkeys(item.types) if name in known_types]
    # Nothing can match if the store lacks one of the tags, or all of the types.
    if any(name not in known_tags for name in item.tags) or (item.types and not types):
        return []
    tags = sorted((known_tags[name] for name in dict.fromkeys(item.tags)), key=itemgetter(1))
    if tags and (not types or tags[0][1] <= sum(events for _, events in types)):
        # The table `tagged` has a row for each tag of each event.
        sql, arguments = _having_tags("tagged a", [tag for tag, _ in tags[1:]], "a.tag = ?")
        arguments += (tags[0][0],)
        if types:
            sql += f" AND (SELECT type FROM event WHERE position = a.position) IN ({_marks(types)})"  # noqa: S608 - constants
            arguments += tuple(number for number, _ in types)
        return [Branch(sql, arguments, tags[0][1] if types or tags[1:] else 0)]
    sql, arguments = _having_tags("event a INDEXED BY event_by_type", [tag for tag, _ in tags], "a.type = ?")
    return [Branch(sql, (*arguments, number), events if tags else 0) for number, events in types]


def _having_tags(table: str, tags: Sequence[int], condition: str) -> Sql:
    """Select the positions in `table` whose events have all of `tags`. The caller adds the arguments of `condition`.

    SQLite joins at most 64 tables, so only the rarest tags get a join each. A counting subquery checks the rest.
    """
    counted = tags[_JOINED_TAGS:]
    joins = "".join(
        f" CROSS JOIN tagged b{i} ON b{i}.tag = ? AND b{i}.position = a.position"
        for i in range(len(tags) - len(counted))
    )
    if counted:
        condition = (
            f"(SELECT count(*) FROM tagged c WHERE c.tag IN ({_marks(counted)}) "  # noqa: S608 - constants
            f"AND c.position = a.position) = {len(counted)} AND {condition}"
        )
    return f"SELECT a.position FROM {table}{joins} WHERE {condition}", tuple(tags)  # noqa: S608 - constants


def _marks(values: Sequence[object]) -> str:
    return ",".join("?" * len(values))


def _numbers(connection: apsw.Connection, table: str, names: Collection[str]) -> _Numbers:
    """Look up event types or tags by name in `table`. Leave out the names that it lacks."""
    if not names:
        return {}
    # One row of JSON is quicker than many rows, because each step of a statement releases the interpreter's lock.
    found = connection.execute(
        f"SELECT json_group_object(n.name, json_array(n.id, n.events)) FROM {table} n "  # noqa: S608 - constants
        "WHERE n.name IN (SELECT value FROM json_each(?))",
        (json.dumps([*names]),),
    ).get
    return msgspec.json.decode(found, type=dict[str, tuple[int, int]])


def select(
    connection: apsw.Connection,
    columns: str,
    branches: Branches,
    selection: EventFilter,
    bounds: Bounds,
    listed: Sequence[int] | None = None,
    also: Sql = ("", ()),
) -> Sql:
    """Build the statement that selects the readable events of some branches, within the bounds and in their order.

    If positions are `listed`, only those are looked up. `also` is a further condition, which begins with AND.
    """
    ends: tuple[Any, ...] = (bounds.low, bounds.high)
    within = "BETWEEN ? AND ?"
    if listed is not None:
        within = "IN (SELECT value FROM json_each(?) WHERE value BETWEEN ? AND ?)"
        ends = (json.dumps(listed), *ends)
    order = in_order(bounds)
    if branches:
        # With ORDER BY, SQLite merges the parts of a UNION row by row. It keeps a subquery's order only with a LIMIT.
        merged = " UNION ".join(f"{branch.sql} AND a.position {within}" for branch in branches)
        source = (
            f"({merged} ORDER BY 1 {order} LIMIT -1) m CROSS JOIN event e ON e.position = m.position "
            "CROSS JOIN stream s ON s.id = e.stream CROSS JOIN type t ON t.id = e.type WHERE"
        )
        extra = tuple(each for branch in branches for each in (*branch.arguments, *ends))
    else:
        source = f"event e {JOINS} WHERE e.position {within} AND"
        extra = ends
    sql = f"SELECT {columns} FROM {source} {READABLE}{also[0]}"  # noqa: S608 - constants
    extra += also[1]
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
    scanned = "m" if branches else "e"
    return f"{sql}{when} ORDER BY {scanned}.position {order} LIMIT ?", (*extra, *times, bounds.limit)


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
