"""Writes subscription changes to a store's SQLite file, on the writer thread's connection.

The state of every subscription is held in memory. A subscription's row is therefore written at most once per SQLite
commit, however often it changes. Parked events are written immediately, because there may be too many to keep in
memory.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from shoal.errors import DatabaseCorrupt
from shoal.model.machine.commands import Definition, Parked
from shoal.model.machine.subscription_options import PAUSE
from shoal.model.machine.subscriptions import (
    NO_ROWS,
    RowCounts,
    SubscriptionChange,
    SubscriptionDeleted,
    SubscriptionState,
)
from shoal.storage.tables.database import Database
from shoal.storage.tables.hash_chain import row_digest
from shoal.types import MAX_VERSION, PausingOptions, SubscriptionOptions

# The column `life` holds `SubscriptionState.generation`.
SUBSCRIPTION_COLUMNS = (
    "name, life, type, selector, start_from, options, checkpoint, settled, attempts, created_us, advanced_us"
)
PARKED_COLUMNS = "subscription, position, stream, reason, attempts, replaying"
_PUT = (
    f"INSERT OR REPLACE INTO subscription ({SUBSCRIPTION_COLUMNS}, digest) VALUES (?,?,?,?,?,?,?,?,?,?,?,?)"  # noqa: S608 - constants
)
_PARK = (
    f"INSERT INTO parked ({PARKED_COLUMNS}, digest) SELECT ?1, ?2, ?3, ?4, ?5, ?6, ?7 WHERE EXISTS ("  # noqa: S608 - constants
    "SELECT 1 FROM event e JOIN stream s ON s.id = e.stream "
    "WHERE e.position = ?2 AND s.name = ?3 AND e.version >= s.visible_from AND s.tombstoned = 0)"
)
_AT = "subscription = ? AND position IN (SELECT value FROM json_each(?))"
_encode_json = msgspec.json.encode
_encode = msgspec.msgpack.encode
_decode_settled = msgspec.msgpack.Decoder(tuple[int, ...]).decode
_decode_attempts = msgspec.msgpack.Decoder(tuple[tuple[int, int], ...]).decode


class SubscriptionsDb:
    """The subscriptions of one store. Changes go into the open transaction. Use it from one thread at a time."""

    def __init__(self, db: Database) -> None:
        self._db = db
        self.states: dict[str, SubscriptionState] = {}
        self.parked_counts: dict[str, RowCounts] = {}
        self._unwritten: dict[str, SubscriptionState] = {}
        self.load()

    def load(self) -> None:
        """Reload all subscriptions, discarding unflushed changes. Raises DatabaseCorrupt for a damaged row."""
        execute = self._db.connection.execute
        self._unwritten.clear()
        try:
            rows = execute(f"SELECT {SUBSCRIPTION_COLUMNS}, digest FROM subscription")  # noqa: S608 - constants
            self.states = {state.name: state for state in map(self._checked, rows)}
        except (msgspec.MsgspecError, UnicodeDecodeError, AttributeError) as error:
            raise DatabaseCorrupt(
                f"{self._db.path}: a subscription is not what was stored: {error}"
            ) from error
        sql = "SELECT subscription, sum(NOT replaying), sum(replaying != 0) FROM parked GROUP BY subscription"
        self.parked_counts = {name: RowCounts(parked, replays) for name, parked, replays in execute(sql)}

    def _checked(self, row: Sequence[Any]) -> SubscriptionState:
        *fields, digest = row
        if row_digest(fields) != digest:
            name, *_ = fields
            raise DatabaseCorrupt(f"{self._db.path}: subscription {name!r} is not what was stored")
        return state_of(fields)

    def apply(self, change: SubscriptionChange) -> None:
        """Apply a change to a subscription. The subscription's own row is written later, by `flush`.

        If the change parks an event whose stream has been deleted, that event is left out.
        """
        if isinstance(change, SubscriptionDeleted):
            self._delete(change.name)
            return
        name = change.state.name
        self.states[name] = self._unwritten[name] = change.state
        # The rest changes the table `parked`. `forget_after` drops the parked events beyond that position.
        if change.forget_after is not None:
            self._remove("subscription = ? AND position > ?", name, change.forget_after)
        # An event may be parked again, as after a failed replay. Its old row is removed first, so that it counts once.
        positions_to_clear = [*change.unpark, *(each.position for each in change.park)]
        if positions_to_clear:
            self._remove(_AT, name, _encode_json(positions_to_clear).decode())
        if change.park:
            self._park(name, change.park)
        if change.replay:
            self._replay(name, change.replay)

    def forget_stream(self, stream_id: str, through: int = MAX_VERSION) -> None:
        """Drop a stream's removed events, up to position `through`, from every subscription's parked events."""
        if self.parked_counts:
            rows = self._db.connection.execute(
                "DELETE FROM parked WHERE stream = ? AND position <= ? RETURNING subscription, replaying",
                (stream_id, through),
            ).fetchall()
            for (name, replaying), removed in Counter(rows).items():
                self._count(str(name), -removed, replaying=bool(replaying))

    def flush(self) -> None:
        """Write the buffered states."""
        if self._unwritten:
            self._db.connection.executemany(_PUT, [stored(row_of(each)) for each in self._unwritten.values()])
            self._unwritten.clear()

    def _delete(self, name: str) -> None:
        self.states.pop(name, None)
        self._unwritten.pop(name, None)
        self._db.connection.execute("DELETE FROM subscription WHERE name = ?", (name,))
        self._remove("subscription = ?", name)

    def _remove(self, where: str, name: str, *arguments: Any) -> None:
        """Remove a subscription's parked events that match `where`, whose first parameter is `name`."""
        if name in self.parked_counts:
            connection = self._db.connection
            for replaying, kind in ((False, "NOT replaying"), (True, "replaying")):
                connection.execute(f"DELETE FROM parked WHERE {where} AND {kind}", (name, *arguments))  # noqa: S608 - no user input
                self._count(name, -connection.changes(), replaying=replaying)

    def _park(self, name: str, rows: Iterable[Parked]) -> None:
        connection = self._db.connection
        last_of_each = {each.position: each for each in rows}
        for replaying in (False, True):
            before = connection.total_changes()
            connection.executemany(
                _PARK,
                [
                    stored((name, each.position, each.stream_id, each.reason, each.attempts, int(replaying)))
                    for each in last_of_each.values()
                    if each.replaying == replaying
                ],
            )
            self._count(name, connection.total_changes() - before, replaying=replaying)

    def _replay(self, name: str, positions: list[int]) -> None:
        sql = f"SELECT {PARKED_COLUMNS} FROM parked WHERE {_AT} AND NOT replaying"  # noqa: S608 - constants
        rows = self._db.connection.execute(sql, (name, _encode_json(positions).decode())).fetchall()
        self._db.connection.executemany(
            "UPDATE parked SET replaying = 1, digest = ? WHERE subscription = ? AND position = ?",
            # The digest covers all of `PARKED_COLUMNS`, so it is recomputed with the last one, `replaying`, as 1.
            [(row_digest((name, position, *rest, 1)), name, position) for _, position, *rest, _ in rows],
        )
        self._count(name, len(rows), replaying=True)
        self._count(name, -len(rows), replaying=False)

    def _count(self, name: str, more: int, *, replaying: bool) -> None:
        parked, replays = self.parked_counts.get(name, NO_ROWS)
        counts = RowCounts(parked, replays + more) if replaying else RowCounts(parked + more, replays)
        if counts == NO_ROWS:
            self.parked_counts.pop(name, None)
        else:
            self.parked_counts[name] = counts


def stored(fields: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return `fields` with their digest appended, as the row is stored."""
    return (*fields, row_digest(fields))


def row_of(state: SubscriptionState) -> tuple[Any, ...]:
    """A subscription's row, in the order of SUBSCRIPTION_COLUMNS."""
    definition = state.definition
    return (
        state.name,
        state.generation,
        definition.type,
        definition.selector.decode(),
        definition.start_from,
        _encode_json(state.options).decode(),
        state.checkpoint,
        _encode(state.settled),
        _encode(state.attempts),
        state.created_us,
        state.advanced_us,
    )


def state_of(row: Sequence[Any]) -> SubscriptionState:
    """The inverse of `row_of`. Raises MsgspecError if the row is not a valid subscription."""
    (
        name,
        generation,
        kind,
        selector,
        start_from,
        options,
        checkpoint,
        settled,
        attempts,
        created_us,
        advanced_us,
    ) = row
    return SubscriptionState(
        name,
        generation,
        Definition(kind, selector.encode(), start_from),
        msgspec.json.decode(options, type=PausingOptions if PAUSE in options else SubscriptionOptions),
        checkpoint,
        created_us,
        advanced_us,
        _decode_settled(settled),
        _decode_attempts(attempts),
    )
