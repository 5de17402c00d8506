"""Queries for the events that subscriptions have parked. `name` is always that of a subscription."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import apsw

from shoal.model.machine.commands import Parked
from shoal.model.rows import Row
from shoal.storage.extents import (
    Extent,
    no_payloads,
    reads,
)
from shoal.storage.filters import (
    JOINS,
    READABLE,
    fields,
)
from shoal.store.common.pages import take

_RECORD = "p.position, p.stream, p.reason, p.attempts, p.replaying"


# `@reads` names the events that a damaged store must check. Only this query returns whole events, so it names the row
# of each. `found` is its result, or None if it failed.
@reads(lambda found, *_: Extent(rows=[each[0] for each in found[0]] if found else ()))
def parked_rows(
    connection: apsw.Connection, name: str, after: int, count: int, max_bytes: int
) -> tuple[list[tuple[Row, str, int]], bool]:
    """Return a subscription's readable parked events after position `after`, and whether there may be more.

    Each event is returned as (row, reason, failure count). Replays are left out.
    """
    rows = connection.execute(
        f"SELECT s.name, {fields(connection)}, p.reason, p.attempts "  # noqa: S608 - constants
        f"FROM parked p JOIN event e ON e.position = p.position {JOINS} "
        f"WHERE p.subscription = ? AND p.position > ? AND NOT p.replaying AND {READABLE} ORDER BY p.position LIMIT ?",
        (name, after, count),
    )
    found, full = take(rows, max_bytes)
    taken: list[tuple[Any, ...]] = [*found]
    parked = [(tuple(row), reason, attempts) for *row, reason, attempts in taken]
    return parked, full or len(taken) == count


@reads(no_payloads)
def parked_after(
    connection: apsw.Connection, name: str, after: int, count: int, stream_id: str | None
) -> list[Parked]:
    """Return the first `count` parked events after a position, of one stream or of all. Replays are left out."""
    # `?4 IS NULL` is always true. It only lets both forms of the statement take the same arguments.
    of_stream = "WHERE ?4 IS NULL" if stream_id is None else "INDEXED BY parked_by_stream WHERE stream = ?4"
    sql = (
        f"SELECT {_RECORD} FROM parked p {of_stream} "  # noqa: S608 - constants
        "AND subscription = ?1 AND position > ?2 AND NOT replaying ORDER BY position LIMIT ?3"
    )
    return _records(connection.execute(sql, (name, after, count, stream_id)))


@reads(no_payloads)
def replaying_of_streams(
    connection: apsw.Connection, name: str, afters: Mapping[str, int], count: int
) -> list[list[Parked]]:
    """Return the first `count` replays of each stream in `afters`, after the position that it has there."""
    sql = (
        f"SELECT {_RECORD} FROM parked p INDEXED BY parked_by_stream "  # noqa: S608 - constants
        "WHERE stream = ? AND subscription = ? AND position > ? AND replaying ORDER BY position LIMIT ?"
    )
    return [
        _records(connection.execute(sql, (stream_id, name, after, count)))
        for stream_id, after in afters.items()
    ]


@reads(no_payloads)
def replaying(connection: apsw.Connection, name: str, after: int, count: int) -> list[Parked]:
    """Return the parked events after position `after` that are being replayed."""
    sql = (
        f"SELECT {_RECORD} FROM parked p INDEXED BY parked_replaying "  # noqa: S608 - constants
        "WHERE subscription = ? AND position > ? AND replaying ORDER BY position LIMIT ?"
    )
    return _records(connection.execute(sql, (name, after, count)))


@reads(no_payloads)
def first_parked(
    connection: apsw.Connection, name: str, through: int, stream_id: str | None
) -> tuple[int | None, int | None]:
    """Return the first positions up to `through` of an event that stays parked, and of one that is being replayed."""
    where = "WHERE subscription = ?1 AND position <= ?2"
    if stream_id is None:
        parked = where
        # `?3 IS NULL` is always true here. It only lets both forms of the statement take the same three arguments.
        replayed = f"INDEXED BY parked_replaying {where} AND ?3 IS NULL"
    else:
        parked = replayed = f"INDEXED BY parked_by_stream {where} AND stream = ?3"
    first: tuple[int | None, int | None] = connection.execute(
        f"SELECT (SELECT min(position) FROM parked {parked} AND NOT replaying), "  # noqa: S608 - constants
        f"(SELECT min(position) FROM parked {replayed} AND replaying)",
        (name, through, stream_id),
    ).get
    return first


@reads(no_payloads)
def places_at(connection: apsw.Connection, positions: Sequence[int]) -> list[tuple[int, str, int]]:
    """Return the position, the stream and the version of each readable event at the ascending `positions`."""
    sql = (
        "SELECT e.position, s.name, e.version FROM json_each(?) j CROSS JOIN event e ON e.position = j.value "  # noqa: S608 - constants
        f"JOIN stream s ON s.id = e.stream WHERE {READABLE}"
    )
    return [*connection.execute(sql, (json.dumps(positions),))]


@reads(no_payloads)
def parked_between(connection: apsw.Connection, stream_id: str, first: int, end: int) -> dict[str, int]:
    """Count each subscription's parked events among a stream's versions from `first` to `end - 1`."""
    sql = (
        "SELECT p.subscription, count(*) FROM parked p INDEXED BY parked_by_stream CROSS JOIN event e "
        "ON e.position = p.position WHERE p.stream = ? AND e.version >= ? AND e.version < ? GROUP BY 1"
    )
    return dict(connection.execute(sql, (stream_id, first, end)))


@reads(no_payloads)
def parked_among(connection: apsw.Connection, name: str, positions: Sequence[int]) -> list[int]:
    """Return those of `positions` that the subscription `name` has parked."""
    sql = (
        "SELECT position FROM parked WHERE subscription = ? AND position IN (SELECT value FROM json_each(?))"
    )
    return [position for (position,) in connection.execute(sql, (name, json.dumps(positions)))]


@reads(no_payloads)
def first_parked_of_streams(
    connection: apsw.Connection, name: str, stream_ids: Collection[str], ignored: Collection[int]
) -> list[Parked] | None:
    """Return the first parked event of each stream that has one, apart from the `ignored` positions.

    Returns None if the subscription has no parked events at all.
    """
    if not connection.execute("SELECT 1 FROM parked WHERE subscription = ? LIMIT 1", (name,)).get:
        return None
    sql = (
        f"SELECT {_RECORD} FROM json_each(?2) s CROSS JOIN parked p ON p.subscription = ?1 AND p.position = ("  # noqa: S608 - constants
        "SELECT position FROM parked INDEXED BY parked_by_stream WHERE stream = s.value AND subscription = ?1 "
        "AND position NOT IN (SELECT value FROM json_each(?3)) ORDER BY position LIMIT 1)"
    )
    return _records(connection.execute(sql, (name, json.dumps([*stream_ids]), json.dumps([*ignored]))))


def _records(rows: apsw.Cursor) -> list[Parked]:
    return [
        Parked(at, stream_id, reason, attempts, bool(flag)) for at, stream_id, reason, attempts, flag in rows
    ]
