"""Finds the positions of a subscription's events without reading their payloads."""

from __future__ import annotations

import json
from collections.abc import Mapping

import apsw

from shoal.model.delivery.selectors import Selector
from shoal.storage.queries.filters import all_branches, select, version_after
from shoal.store.common.ports import Bounds

_NOT_HIDDEN = (
    " AND (s.name NOT IN (SELECT key FROM json_each(?)) "
    "OR e.version >= (SELECT value FROM json_each(?) WHERE key = s.name))"
)


def matching_positions(
    connection: apsw.Connection, selector: Selector, bounds: Bounds, hidden: Mapping[str, int]
) -> list[int]:
    """Return the first positions that a selector matches, without reading payloads. `hidden` is as in `first_match`."""
    if (stream_id := selector.stream_id) is None:
        deleted = (json.dumps(hidden),) * 2
        statements = [
            select(
                connection, "e.position", sql + _NOT_HIDDEN, arguments + deleted, selector.selection, bounds
            )
            for sql, arguments in all_branches(connection, selector.selection)
        ]
    else:
        sql = (
            "SELECT e.position FROM stream s CROSS JOIN event e ON e.stream = s.id WHERE s.name = ? "
            "AND NOT s.tombstoned AND e.version >= max(s.visible_from, ?) ORDER BY e.version LIMIT ?"
        )
        first = max(version_after(connection, stream_id, bounds.low - 1) or 0, hidden.get(stream_id, 0))
        statements = [(sql, (stream_id, first, bounds.limit))]
    found: set[int] = set()
    for sql, arguments in statements:
        listed = connection.execute(f"SELECT json_group_array(position) FROM ({sql})", arguments).get  # noqa: S608 - constants
        found.update(json.loads(listed))
    return sorted(position for position in found if position <= bounds.high)[: bounds.limit]
