"""Finds the placeholders (shoal.model.lost) that a read must return besides the events that match it.

A lost event could have had any type, tags, payload, metadata and time. Only its stream can rule it out, and a
placeholder in `LOST_STREAM` could have been in any stream.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from heapq import merge
from itertools import groupby, islice
from operator import itemgetter
from types import MappingProxyType
from typing import Any, Final
from weakref import WeakKeyDictionary

import apsw

from shoal.model.lost import LOST_STREAM, LOST_TYPE
from shoal.model.reads.query import excluded_by, scope_of, scoped
from shoal.model.rows import POSITION, Row
from shoal.storage.extents import (
    no_payloads,
    reads,
)
from shoal.storage.filters import JOINS, READABLE, VISIBLE, fields, glob, globs, in_order, in_scope
from shoal.store.common.ports import Bounds, ScanView
from shoal.types import LOST_MARK, MAX_VERSION, EventFilter

# The type lets the index find placeholders. Only `LOST_MARK` proves one, because users may append that type too.
_SOURCE: Final = (
    f"event e INDEXED BY event_by_type {JOINS} WHERE e.type = :type AND e.metadata_type = '{LOST_MARK}'"
)
# `READABLE` and `:hidden` leave out deleted events. `VISIBLE` does both, and also applies the reader's *scope*: the
# stream patterns that it may read (`:globs`), and whether it wants system streams. A placeholder in `LOST_STREAM` could
# be from any stream, so neither the scope nor `:pattern` applies to it.
_SELECTED: Final = (
    f"{_SOURCE} AND e.position BETWEEN :low AND :high AND s.name = ifnull(:stream, s.name) "  # noqa: S608 - constants
    f"AND CASE s.name WHEN '{LOST_STREAM}' THEN {READABLE} "
    "AND e.version >= ifnull((SELECT value FROM json_each(:hidden) WHERE key = s.name), 0) "
    f"ELSE s.name GLOB :pattern AND NOT {in_scope(':excluded')} AND {VISIBLE} END"
)
_NOTHING_HIDDEN: Final[Mapping[str, int]] = MappingProxyType({})
_position_of: Final = itemgetter(POSITION)
_type_numbers: Final[WeakKeyDictionary[apsw.Connection, int | None]] = WeakKeyDictionary()
"""The results of `_type_number`. They stay valid, because a node's file never gains placeholders."""


def has_placeholders(connection: apsw.Connection) -> bool:
    """Whether the file may have placeholders. Only the first call for a connection reads the file."""
    return _type_number(connection) is not None


def note_new_placeholders(connection: apsw.Connection) -> None:
    """Make later queries on `connection` see the placeholders that a salvage has just written through it."""
    _type_numbers.pop(connection, None)


def is_placeholder(connection: apsw.Connection, position: int) -> bool:
    """Whether the event at `position` is a placeholder."""
    sql = "SELECT metadata_type FROM event WHERE position = ?"
    return has_placeholders(connection) and connection.execute(sql, (position,)).get == LOST_MARK


def _type_number(connection: apsw.Connection) -> int | None:
    """Return the number of `LOST_TYPE` in the table `type`, or None if the file has no placeholders."""
    if connection not in _type_numbers:
        try:
            number = connection.execute("SELECT id FROM type WHERE name = ?", (LOST_TYPE,)).get
        except (
            apsw.CorruptError
        ):  # a damaged index of type names must not fail reads that have no other use for it
            number = connection.execute("SELECT id FROM type NOT INDEXED WHERE name = ?", (LOST_TYPE,)).get
        sql = f"SELECT 1 FROM {_SOURCE} LIMIT 1"  # noqa: S608 - constants
        found = number is not None and connection.execute(sql, {"type": number}).get
        _type_numbers[connection] = number if found else None
    return _type_numbers[connection]


def placeholders(
    connection: apsw.Connection,
    selection: EventFilter,
    bounds: Bounds,
    hidden: Mapping[str, int] = _NOTHING_HIDDEN,
    stream_id: str | None = None,
) -> Iterator[Row]:
    """Yield the readable placeholders within `bounds` whose events could have matched `selection`.

    `hidden` maps each stream with an uncommitted deletion to its first readable version. With `stream_id`, only the
    placeholders of that stream are returned.
    """
    if not has_placeholders(connection):
        return iter(())
    rows: Iterable[Any] = connection.execute(
        f"SELECT s.name, {fields(connection)} FROM {_SELECTED} ORDER BY e.position {in_order(bounds)} LIMIT :limit",  # noqa: S608 - constants
        _arguments(connection, selection, hidden, stream_id) | bounds._asdict(),
    )
    return iter(rows)


def placeholders_in(connection: apsw.Connection, view: ScanView, bounds: Bounds) -> Iterator[Row]:
    """Yield the placeholders within `bounds` that a scan may see."""
    return placeholders(connection, _selection_of(view), bounds, view.hidden)


@reads(no_payloads)
def count_placeholders(
    connection: apsw.Connection, view: ScanView, stream_id: str | None, pattern: str | None
) -> int:
    """Count the lost events that a scan of one stream, of a stream pattern or of all streams could have read."""
    if not has_placeholders(connection):
        return 0
    arguments = _arguments(connection, _selection_of(view, pattern), view.hidden, stream_id)
    sql = f"SELECT count(*) FROM {_SELECTED}"  # noqa: S608 - constants
    return int(connection.execute(sql, arguments | {"low": 0, "high": MAX_VERSION}).get)


def merged(rows: Iterable[Row], lost: Iterable[Row], bounds: Bounds) -> Iterator[Row]:
    """Merge two ordered sequences into at most `bounds.limit` rows. A row that is in both is returned once."""
    both = merge(rows, lost, key=_position_of, reverse=bounds.direction == "backward")
    return islice((next(same) for _, same in groupby(both, _position_of)), bounds.limit)


def _selection_of(view: ScanView, pattern: str | None = None) -> EventFilter:
    return scoped(EventFilter(stream_pattern=pattern, system=view.scope.system), view.scope.patterns)


def _arguments(
    connection: apsw.Connection, selection: EventFilter, hidden: Mapping[str, int], stream_id: str | None
) -> dict[str, Any]:
    return {
        "type": _type_number(connection),
        "stream": stream_id,
        "pattern": glob(selection.stream_pattern or "*"),
        "system": selection.system,
        "globs": globs(scope_of(selection)),
        "excluded": globs(excluded_by(selection)),
        "hidden": json.dumps(dict(hidden)),
    }
