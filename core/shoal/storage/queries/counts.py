"""Counts a store's streams and events from the streams' versions, without reading any event."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

import apsw

from shoal.storage.extents import (
    no_payloads,
    reads,
)
from shoal.storage.filters import glob

_COUNTS: Final = """
    SELECT count(*), ifnull(sum(version + 1 - visible_from), 0) FROM stream
    WHERE version >= visible_from AND NOT tombstoned AND substr(name, 1, 1) <> '$'
        AND name NOT IN (SELECT value FROM json_each(?))
"""
_SNAPSHOTS_AND_TOMBSTONES: Final = """
    SELECT count(*) FILTER (WHERE NOT tombstoned), count(*) FILTER (WHERE tombstoned)
    FROM (SELECT name, tombstoned FROM stream WHERE tombstoned UNION ALL SELECT stream, 0 FROM snapshot)
    WHERE substr(name, 1, 1) <> '$' AND EXISTS (SELECT 1 FROM json_each(?) WHERE name GLOB value)
"""


@reads(no_payloads)
def count_readable(connection: apsw.Connection, without: Sequence[str]) -> tuple[int, int]:
    """Return the numbers of readable streams and of their events, without system streams and those in `without`."""
    streams, events = connection.execute(_COUNTS, (json.dumps(without),)).get
    return streams, events


@reads(no_payloads)
def count_snapshots_and_tombstones(connection: apsw.Connection, patterns: Sequence[str]) -> tuple[int, int]:
    """Count both in the streams that match any pattern, without system streams."""
    globs = json.dumps([*map(glob, patterns)])
    snapshots, tombstones = connection.execute(_SNAPSHOTS_AND_TOMBSTONES, (globs,)).get
    return snapshots, tombstones
