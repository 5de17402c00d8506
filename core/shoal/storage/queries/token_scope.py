"""The streams within a token's patterns, so that a series chooses its events without regard to any others."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import NamedTuple

import apsw

from shoal.storage.queries.filters import globs, in_scope
from shoal.storage.queries.scanning import scalar
from shoal.store.common.ports import Scope


class OwnStreams(NamedTuple):
    """The streams in a token's scope: an SQL condition on the table `event`, and their number of readable events."""

    condition: str
    events: int

    def positions(
        self, connection: apsw.Connection, event_type: str | None, ranges: Sequence[range]
    ) -> list[int]:
        """Return the positions of these streams' events of a type, within the outer bounds of `ranges`, descending.

        The cost depends only on the number of events in these streams.
        """
        if not ranges or not self.events:
            return []
        sql = (
            "SELECT json_group_array(position) FROM event INDEXED BY event_by_stream "  # noqa: S608 - constants
            f"WHERE position BETWEEN :low AND :high{self.condition} "
            "AND (:type IS NULL OR type = (SELECT id FROM type WHERE name = :type))"
        )
        found = scalar(connection, sql, low=ranges[-1].start, high=ranges[0].stop - 1, type=event_type)
        return sorted(json.loads(found), reverse=True)


def own_streams(connection: apsw.Connection, scope: Scope, stream_id: str | None) -> OwnStreams | None:
    """The streams in the scope, or only the one that is named. None if the scope has all streams."""
    if not scope.patterns:
        return None
    named = "" if stream_id is None else "s.name = :name AND "
    numbers, events = connection.execute(
        "SELECT ifnull(group_concat(s.id), ''), total(s.version + 1 - s.visible_from) FROM stream s "  # noqa: S608 - constants
        f"WHERE {named}{in_scope(':globs')}",
        {"name": stream_id, "globs": globs(scope.patterns)},
    ).get
    return OwnStreams(f" AND stream IN ({numbers})", int(events))
