"""Queries for the events that subscriptions have parked. `name` is always that of a subscription."""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence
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
from shoal.types import MAX_VERSION

_RECORD = "p.position, p.stream, p.reason, p.attempts, p.replaying"


# `@reads` names the events that a damaged store must check. Only this query returns whole events, so it names the row
# of each. `found` is its result, or None if it failed.
@reads(lambda found, *_: Extent(rows=[each[0] for each in found[0]] if found else ()))
def parked_rows(
    connection: apsw.Connection, name: str, after: int, count: int, max_bytes: int
) -> tuple[list[tuple[Row, str, int, bool]], bool]:
    """Return a subscription's readable parked events after position `after`, and whether there may be more.

    Each event is returned as (row, reason, failure count, whether it is being replayed).
    """
    rows = connection.execute(
        f"SELECT s.name, {fields(connection)}, p.reason, p.attempts, p.replaying "  # noqa: S608 - constants
        f"FROM parked p JOIN event e ON e.position = p.position {JOINS} "
        f"WHERE p.subscription = ? AND p.position > ? AND {READABLE} ORDER BY p.position LIMIT ?",
        (name, after, count),
    )
    found, full = take(rows, max_bytes)
    taken: list[tuple[Any, ...]] = [*found]
    parked = [(tuple(row), reason, attempts, bool(replay)) for *row, reason, attempts, replay in taken]
    return parked, full or len(taken) == count


@reads(no_payloads)
def parked_positions(
    connection: apsw.Connection, name: str, after: int, count: int, through: int = MAX_VERSION
) -> list[int]:
    """Return up to `count` parked positions in the range (`after`, `through`], without those being replayed."""
    rows = connection.execute(
        "SELECT position FROM parked WHERE subscription = ? AND position > ? AND position <= ? "
        "AND NOT replaying ORDER BY position LIMIT ?",
        (name, after, through, count),
    )
    return [position for (position,) in rows]


@reads(no_payloads)
def parked_before(connection: apsw.Connection, name: str, position: int) -> int | None:
    """Return the position of the earliest parked event in the same stream as the parked event at `position`.

    Returns None if no parked event of that stream precedes `position`. Events that are being replayed are ignored.
    """
    first: int | None = connection.execute(
        "SELECT min(position) FROM parked WHERE subscription = ?1 AND position < ?2 AND NOT replaying "
        "AND stream = (SELECT stream FROM parked WHERE subscription = ?1 AND position = ?2)",
        (name, position),
    ).get
    return first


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
def parked_count(connection: apsw.Connection, name: str) -> int:
    """How many events a subscription has parked."""
    return int(connection.execute("SELECT count(*) FROM parked WHERE subscription = ?", (name,)).get)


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
