"""Finds events by the beginning of their ids, which is their time if line protocol stored them.

These queries need feature level 2.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator, Mapping

import apsw

from shoal.store.common.ports import IdRow

_AFTER_ANY_UUID = b"\xff" * 16


def last_ids(connection: apsw.Connection, stream_ids: Collection[str]) -> Iterator[IdRow]:
    """Yield the last event of each stream, unless its row was removed."""
    yield from connection.execute(
        "SELECT s.name, e.event_id, e.version, e.occurred_us, e.data FROM json_each(?) j "
        "CROSS JOIN stream s ON s.name = j.value CROSS JOIN event e ON e.stream = s.id AND e.version = s.version",
        (json.dumps([*stream_ids]),),
    )


def ids_beginning(connection: apsw.Connection, wanted: Mapping[bytes, Collection[str]]) -> Iterator[IdRow]:
    """Yield the events whose UUIDs begin with a key of `wanted`, in the streams that it lists for that key."""
    ranges = [(start, start + _AFTER_ANY_UUID, json.dumps([*names])) for start, names in wanted.items()]
    yield from connection.executemany(
        "SELECT s.name, e.event_id, e.version, e.occurred_us, e.data FROM event e INDEXED BY event_by_id "
        "CROSS JOIN stream s ON s.id = e.stream "
        "WHERE e.event_id BETWEEN ? AND ? AND s.name IN (SELECT value FROM json_each(?))",
        ranges,
    )
    yield from connection.executemany(
        "SELECT s.name, d.event_id, d.version, NULL, NULL FROM json_each(?3) j "
        "CROSS JOIN stream s ON s.name = j.value "
        "CROSS JOIN deleted_id d ON d.stream = s.id AND d.event_id BETWEEN ?1 AND ?2",
        ranges,
    )
