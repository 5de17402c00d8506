"""Queries for the events that subscriptions have parked. `name` is always that of a subscription."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import apsw

from shoal.model.delivery.parked_streams import Blockage, blockages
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
    """Return only the positions of the parked events that `parked_in_range` finds."""
    return [*parked_in_range(connection, name, after, through, count)]


@reads(no_payloads)
def parked_in_range(
    connection: apsw.Connection, name: str, after: int, through: int, count: int
) -> dict[int, str]:
    """Return {position: stream} for up to `count` parked events of subscription `name`.

    Only positions in the range (`after`, `through`] are included. Events that are being replayed are left out.
    """
    rows = connection.execute(
        "SELECT position, stream FROM parked WHERE subscription = ? AND position > ? AND position <= ? "
        "AND NOT replaying ORDER BY position LIMIT ?",
        (name, after, through, count),
    )
    return dict(rows)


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
def replaying(connection: apsw.Connection, name: str, after: int, count: int) -> list[tuple[int, str, int]]:
    """Return the parked events after position `after` that are being replayed, as (position, stream, failure count)."""
    rows: list[tuple[int, str, int]] = [
        *connection.execute(
            "SELECT position, stream, attempts FROM parked INDEXED BY parked_replaying "
            "WHERE subscription = ? AND position > ? AND replaying ORDER BY position LIMIT ?",
            (name, after, count),
        )
    ]
    return rows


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
def parked_streams(connection: apsw.Connection, name: str) -> dict[str, Blockage]:
    """Describe the events of each stream that subscription `name` has parked."""
    return blockages(
        connection.execute("SELECT stream, position FROM parked WHERE subscription = ?", (name,))
    )
