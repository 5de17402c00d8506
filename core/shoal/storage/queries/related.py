"""Finds events by a metadata value.

If the events are not indexed, they are scanned instead. Each page of results scans a limited range of positions.
"""

# A `Relation` is a metadata key and the value to find. A `ScanView` divides the events: SQLite has those up to the
# position `base`, and `tail` has the later ones. In the SQL, `e` is an event and `s` its stream. `:globs` has the
# access token's stream patterns, and is empty if it may read all streams. `VISIBLE` leaves out the events that are
# deleted, or that the caller may not see.
#
# SQL only finds candidates. `_is_related` decodes the metadata of each, and decides.

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import chain
from typing import Final

import apsw

from shoal.model.reads.related_ids import KEYS
from shoal.model.rows import METADATA, METADATA_TYPE, POSITION, Row
from shoal.storage.extents import (
    reads,
    search,
    sound_rows,
)
from shoal.storage.filters import (
    COST,
    JOINS,
    VISIBLE,
    fields,
    globs,
    in_order,
    in_scope,
    page_of,
    scalar,
    visible_arguments,
)
from shoal.storage.queries.placeholders import merged, placeholders_in
from shoal.storage.tables.related_index import index_key, unindexed_through
from shoal.store.common.ports import Bounds, Relation, ScanView
from shoal.types import MAX_VERSION, decode_payload

SCAN_POSITIONS: Final = 50_000
SCAN_BYTES: Final = 32 * 1024 * 1024

_WITH_METADATA: Final = "e.position BETWEEN :low AND :high AND e.metadata IS NOT NULL"
_IN_SCOPE: Final = f"(:globs = '[]' OR (SELECT {in_scope(':globs')} FROM stream s WHERE s.id = e.stream))"  # noqa: S608 - constants


# The result depends only on the positions that the page has searched, so damage elsewhere does not prevent it.
@reads(lambda found, _view, _relation, bounds: search(found, bounds))
def related_rows(
    connection: apsw.Connection, view: ScanView, relation: Relation, bounds: Bounds
) -> tuple[list[Row], int]:
    """Return one page of the events with a given metadata value, and the last position that was scanned.

    The page includes placeholders, because the metadata of a lost event is unknown.
    """
    # The index covers only correlation and causation ids (`KEYS`). Events that are older than the index are added to it
    # gradually, newest first, so it lacks the positions up to `unindexed`. A page uses it if it begins above them.
    unindexed = unindexed_through(connection) if relation.key in KEYS else MAX_VERSION
    if (bounds.high if bounds.direction == "backward" else bounds.low) > unindexed:
        bounds = bounds._replace(low=max(bounds.low, unindexed + 1))
        stored = _indexed_rows(connection, view, relation, bounds)
    else:
        bounds = _limited(connection, view, bounds)
        stored = _likely_rows(connection, view, relation, bounds)
    in_tail = [row for row in view.tail if bounds.low <= row[POSITION] <= bounds.high]
    rows = chain(reversed(in_tail), stored) if bounds.direction == "backward" else chain(stored, in_tail)
    related = (row for row in rows if _is_related(row, relation))
    return page_of(merged(related, placeholders_in(connection, view, bounds), bounds), bounds)


def _indexed_rows(
    connection: apsw.Connection, view: ScanView, relation: Relation, bounds: Bounds
) -> Iterable[Row]:
    """Return the rows that the index of related ids lists for `relation`.

    The index shortens a long id with a hash, so the result may include unrelated rows.
    """
    return sound_rows(
        connection,
        f"SELECT s.name, {fields(connection)} FROM related r CROSS JOIN event e ON e.position = r.position {JOINS} "  # noqa: S608 - constants
        f"WHERE r.id = :id AND r.position BETWEEN :low AND :high AND {VISIBLE} ORDER BY r.position {in_order(bounds)}",
        {"id": index_key(*relation), "low": bounds.low, "high": min(bounds.high, view.base)}
        | visible_arguments(view),
    )


def _limited(connection: apsw.Connection, view: ScanView, bounds: Bounds) -> Bounds:
    """Narrow `bounds` to the positions that one page may scan, keeping at least one position.

    Events that the access token may not read do not count towards the byte limit. Otherwise the page's `next` cursor
    would reveal how large those events are.
    """
    sql = f"SELECT total({COST}) FROM event e WHERE {_WITH_METADATA} AND {_IN_SCOPE}"  # noqa: S608 - constants
    cost = partial(scalar, connection, sql, globs=globs(view.scope.patterns))
    count = SCAN_POSITIONS
    while True:
        part = bounds.first(count)
        if count == 1 or cost(low=part.low, high=part.high) <= SCAN_BYTES:
            return part
        count //= 2


def _likely_rows(
    connection: apsw.Connection, view: ScanView, relation: Relation, bounds: Bounds
) -> Iterable[Row]:
    """Return the rows whose metadata may match `relation`. CBOR metadata can give false positives."""
    # NOT INDEXED makes SQLite walk the range of positions. The CASE tests the scope first, so that no metadata is
    # parsed that `_limited` has not counted. A `metadata_type` of NULL means JSON. SQLite cannot parse CBOR, so there
    # it searches for the value's bytes.
    return sound_rows(
        connection,
        f"SELECT s.name, {fields(connection)} FROM event e NOT INDEXED {JOINS} WHERE {_WITH_METADATA} "  # noqa: S608 - constants
        f"AND CASE WHEN NOT {_IN_SCOPE} THEN 0 "
        "WHEN e.metadata_type IS NULL THEN CAST(e.metadata AS TEXT) ->> :key = :value "
        f"ELSE instr(e.metadata, CAST(:value AS BLOB)) END AND {VISIBLE} ORDER BY e.position {in_order(bounds)}",
        {"low": bounds.low, "high": min(bounds.high, view.base)}
        | relation._asdict()
        | visible_arguments(view),
    )


def _is_related(row: Row, relation: Relation) -> bool:
    metadata = None if row[METADATA] is None else decode_payload(row[METADATA], row[METADATA_TYPE])
    return isinstance(metadata, dict) and metadata.get(relation.key) == relation.value
