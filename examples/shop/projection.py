"""The orders and the sales in SQLite, for queries. Each event counts once, wherever the program is killed."""

from pathlib import Path
from sqlite3 import Connection

import shoal
from shoal.projections import Projection, sqlite

from .events import ORDERS, Paid, Placed, decode

Tables = Projection[Connection]

_ADD_SALE = """
INSERT INTO sales SELECT article, quantity, cents FROM orders WHERE id = ?
ON CONFLICT DO UPDATE SET quantity = quantity + excluded.quantity, cents = cents + excluded.cents
"""


def tables_at(path: Path) -> Tables:
    """Return the projection. Raise its revision when `_reset` or `_apply` changes."""
    selection = shoal.EventFilter(stream_pattern=ORDERS)
    return Projection("orders", selection, transaction=sqlite(path), reset=_reset, apply=_apply, revision=1)


def _reset(database: Connection) -> None:
    database.execute("DROP TABLE IF EXISTS orders")
    database.execute("DROP TABLE IF EXISTS sales")
    database.execute(
        "CREATE TABLE orders (id TEXT PRIMARY KEY, version, status, customer, article, quantity, cents)"
    )
    database.execute("CREATE INDEX orders_by_status ON orders (status, id)")
    database.execute("CREATE TABLE sales (article TEXT PRIMARY KEY, quantity, cents)")


def _apply(database: Connection, event: shoal.Event) -> None:
    match decode(event):
        case Placed(customer, article, quantity, cents):
            row = (event.stream_id, customer, article, quantity, cents)
            database.execute("INSERT INTO orders VALUES (?, NULL, NULL, ?, ?, ?, ?)", row)
        case Paid():
            database.execute(_ADD_SALE, (event.stream_id,))
    update = "UPDATE orders SET version = ?, status = ? WHERE id = ?"
    database.execute(update, (event.version, event.event_type, event.stream_id))


def orders_with(tables: Tables, status: str, count: int = 100) -> list[str]:
    """Return the ids of the oldest orders with this status. This blocks."""
    with tables.transaction() as database:
        query = "SELECT id FROM orders WHERE status = ? ORDER BY id LIMIT ?"
        return [order_id for (order_id,) in database.execute(query, (status, count))]


def sales(tables: Tables) -> list[tuple[str, int, int]]:
    """Return each article with the quantity and the cents that were paid for. This blocks."""
    with tables.transaction() as database:
        return database.execute("SELECT article, quantity, cents FROM sales ORDER BY article").fetchall()
