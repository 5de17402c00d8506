"""Helpers that store and read rows of roll-ups with made-up data, to test their storage apart from their format."""

from __future__ import annotations

from typing import Any, Final

from shoal.model.machine.commands import RemoveRollUps, RollUpAndCut, RollUpKey, RollUpRow, retention_command
from shoal.model.machine.roll_ups import rows_bytes
from shoal.storage.series import roll_ups
from shoal.store.reads.stream_reads import live_head
from shoal.types import ANY_VERSION, NewEvent, RetentionPolicy

HOUR_MS: Final = 3_600_000
HOUR_US: Final = HOUR_MS * 1_000


def hour(number: int, data: bytes | None = None, hours: int = 1) -> RollUpRow:
    """Return a row that begins at the hour `number` after 1970."""
    data = f"hour {number}".encode() if data is None else data
    return RollUpRow(number * HOUR_US, HOUR_US, (number + hours) * HOUR_US, data)


async def submit(store: Any, command: Any) -> None:
    """Submit a command of any kind."""
    await store._context.submit(command, "", rows_bytes(getattr(command, "rows", ())))


async def keep_roll_ups(store: Any, pattern: str = "*") -> None:
    """Set a policy that demands roll-ups, but whose limit is never reached."""
    await submit(
        store, retention_command(store.name, RetentionPolicy("rolls", pattern, max_count=10**9), HOUR_MS)
    )


async def prepare(store: Any, stream_id: str, rows: list[RollUpRow]) -> RollUpAndCut:
    """Append two events, and return the command that removes all but the last event and stores `rows`."""
    await store.streams.append(stream_id, ANY_VERSION, [NewEvent("e", 1), NewEvent("e", 2)])
    context = store._context
    head = await live_head(context, stream_id)
    first, removals = head.visible_from, context.memory.state.roll_up_removals
    found = await context.read_applied(context.queries.removable, stream_id, first, head.version - 1)
    return RollUpAndCut(store.name, stream_id, head.version, found.removed, first, removals, HOUR_MS, rows)


async def roll_up(store: Any, stream_id: str, rows: list[RollUpRow]) -> None:
    """Store `rows` together with a cut."""
    await submit(store, await prepare(store, stream_id, rows))


async def remove(store: Any, stream_id: str, keys: list[RollUpKey]) -> None:
    """Remove rows."""
    first = (await live_head(store._context, stream_id)).visible_from
    removals = store._context.memory.state.roll_up_removals
    await submit(store, RemoveRollUps(store.name, stream_id, first, removals, keys))


def read_all(connection: Any, pending: Any) -> dict[str, list[RollUpRow]]:
    """Return the rows of each stream that has some."""
    return {
        name: [*roll_ups.rows(connection, pending, name)] for name in roll_ups.streams(connection, pending)
    }


async def stored(store: Any) -> dict[str, list[RollUpRow]]:
    """Return all rows as a reader thread sees them."""
    context = store._context
    return await context.reader.run(read_all, context.memory.pending_roll_ups())
