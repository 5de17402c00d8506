"""Finds events by a prefix of their ids. The id of an event from line protocol begins with its timestamp.

No query here returns an *altered* event, which is one that damage has changed. `@reads` declares that to the guard
in `shoal.storage.extents`, and filters nothing. These queries need feature level 2.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping
from itertools import chain
from operator import itemgetter
from typing import Any

import apsw

from shoal.model.rows import DATA, EVENT_ID, OCCURRED_US, STREAM_ID, VERSION
from shoal.storage.extents import (
    is_altered,
    no_payloads,
    only_sound,
    reads,
    sound_rows,
)
from shoal.storage.filters import fields
from shoal.store.common.ports import IdRow

_AFTER_ANY_UUID = b"\xff" * 16
_id_row = itemgetter(STREAM_ID, EVENT_ID, VERSION, OCCURRED_US, DATA)


@reads(only_sound)
def last_ids(connection: apsw.Connection, stream_ids: Collection[str]) -> Iterator[IdRow]:
    """Yield the last event of each stream, unless its row was removed or is altered."""
    rows: Iterator[Any] = connection.execute(
        "SELECT e.position, s.name, e.event_id, e.version, e.occurred_us, e.data FROM json_each(?) j "
        "CROSS JOIN stream s ON s.name = j.value CROSS JOIN event e ON e.stream = s.id AND e.version = s.version",
        (json.dumps([*stream_ids]),),
    )
    return (row[1:] for row in rows if not is_altered(row[0]))


@reads(only_sound)
def ids_beginning(connection: apsw.Connection, wanted: Mapping[bytes, Collection[str]]) -> Iterator[IdRow]:
    """Yield the events whose UUIDs begin with a key of `wanted`, in the streams that it lists for that key.

    Removed events follow, with None as their time and data. Raises DatabaseCorrupt at an altered event.
    """
    ranges = [(start, start + _AFTER_ANY_UUID, json.dumps([*names])) for start, names in wanted.items()]
    sql = (
        f"SELECT s.name, {fields(connection)} FROM event e INDEXED BY event_by_id "  # noqa: S608 - constants
        "CROSS JOIN stream s ON s.id = e.stream CROSS JOIN type t ON t.id = e.type "
        "WHERE e.event_id BETWEEN ? AND ? AND s.name IN (SELECT value FROM json_each(?))"
    )
    return chain(
        (_id_row(row) for each in ranges for row in sound_rows(connection, sql, each)),
        (row for each in ranges for row in _removed(connection, each)),
    )


@reads(no_payloads)
def _removed(connection: apsw.Connection, bindings: tuple[bytes, bytes, str]) -> Iterator[Any]:
    return connection.execute(
        "SELECT s.name, d.event_id, d.version, NULL, NULL FROM json_each(?3) j "
        "CROSS JOIN stream s ON s.name = j.value "
        "CROSS JOIN deleted_id d ON d.stream = s.id AND d.event_id BETWEEN ?1 AND ?2",
        bindings,
    )
