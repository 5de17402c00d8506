"""The orders and the sales in SQLite, for queries.

Each event's position is saved in the same transaction as its changes. So every event counts exactly once, wherever the
program is killed.
"""

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import shoal
from shoal.errors import OtherHistory

from .events import ORDERS, Paid, Placed, decode

_SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY, version, status, customer, article, quantity, cents);
CREATE INDEX IF NOT EXISTS orders_by_status ON orders (status, id);
CREATE TABLE IF NOT EXISTS sales (article TEXT PRIMARY KEY, quantity, cents);
CREATE TABLE IF NOT EXISTS checkpoint (id INTEGER PRIMARY KEY, history, position);
INSERT OR IGNORE INTO checkpoint VALUES (1, NULL, 0);
"""
_ADD_SALE = """
INSERT INTO sales SELECT article, quantity, cents FROM orders WHERE id = ?
ON CONFLICT DO UPDATE SET quantity = quantity + excluded.quantity, cents = cents + excluded.cents
"""

Checkpoint = tuple[str | None, int]
"""The store's history and a position in it. After a restore, the same position may hold another event."""


class Projection:
    """The database at `path`, which is created if it is missing. Its methods block, except for `follow`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        with closing(self._connect()) as database:
            database.executescript(_SCHEMA)

    def _connect(self) -> sqlite3.Connection:
        database = sqlite3.connect(self._path, check_same_thread=False)
        # A power cut may undo the last transactions. It undoes their checkpoints too, so their events come again.
        database.execute("PRAGMA synchronous = NORMAL")
        return database

    def orders(self, status: str, count: int = 100) -> list[str]:
        """Return the ids of the oldest orders with this status."""
        with closing(self._connect()) as database:
            query = "SELECT id FROM orders WHERE status = ? ORDER BY id LIMIT ?"
            return [order_id for (order_id,) in database.execute(query, (status, count))]

    def sales(self) -> list[tuple[str, int, int]]:
        """Return each article with the quantity and the cents that were paid for."""
        with closing(self._connect()) as database:
            return database.execute("SELECT article, quantity, cents FROM sales ORDER BY article").fetchall()

    async def follow(self, store: shoal.Store) -> None:
        """Apply the events after the checkpoint, and then each new one, until this is cancelled."""
        run = asyncio.get_running_loop().run_in_executor
        # Leaving the executor waits for its transaction, so the connection is never closed in the middle of one.
        with closing(self._connect()) as database, ThreadPoolExecutor(1) as thread:
            saved = await run(thread, _checkpoint, database)
            selection = shoal.EventFilter(stream_pattern=ORDERS)
            try:
                async with store.streams.tail(selection, saved[1], history=saved[0]) as events:
                    async for event in events:
                        if isinstance(event, shoal.Event):
                            reached = (store.history, event.position)
                            await run(thread, _apply, database, event, saved, reached)
                            saved = reached
            except OtherHistory as error:
                error.add_note(f"Delete {self._path}*, and start again. That rebuilds the projection.")
                raise


def _checkpoint(database: sqlite3.Connection) -> Checkpoint:
    history, position = database.execute("SELECT history, position FROM checkpoint").fetchone()
    return history, position


def _apply(database: sqlite3.Connection, event: shoal.Event, saved: Checkpoint, reached: Checkpoint) -> None:
    order_id = event.stream_id
    change = decode(event)
    with database:
        advance = "UPDATE checkpoint SET history = ?, position = ? WHERE history IS ? AND position = ?"
        if not database.execute(advance, (*reached, *saved)).rowcount:
            raise RuntimeError("another program writes this projection: give each copy its own directory")
        if isinstance(change, Placed):
            row = (order_id, change.customer, change.article, change.quantity, change.cents)
            database.execute("INSERT INTO orders VALUES (?, -1, NULL, ?, ?, ?, ?)", row)
        update = "UPDATE orders SET version = version + 1, status = ? WHERE id = ? AND version + 1 = ?"
        if not database.execute(update, (event.event_type, order_id, event.version)).rowcount:
            raise RuntimeError(f"events of {order_id} were removed: give the orders no retention policy")
        if isinstance(change, Paid):
            database.execute(_ADD_SALE, (order_id,))
