"""Reads what a node holds, in a form that can be compared."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from shoal.node.node import Node
from shoal.store.local import LocalStore
from shoal.types import Event


@dataclass
class Contents:
    """One store. `events` are by position, and `others` has everything else by its kind and name."""

    head: int
    history: str
    events: dict[int, Event]
    others: dict[tuple[Any, ...], Any]


async def events_of(store: LocalStore, after: int = 0) -> dict[int, Event]:
    """Return the readable events after a position."""
    found: dict[int, Event] = {}
    while page := await store.streams.read_all(
        after=max(found, default=after), count=1_000, allow_removed=True
    ):
        found |= {event.position: event for event in page}
    return found


async def others_of(store: LocalStore) -> dict[tuple[Any, ...], Any]:
    """Return the snapshots (among them the alarms), subscriptions, parked events, policies and corrections."""
    context = store._context

    def rows(table: str) -> Any:
        return context.read_applied(lambda db: db.execute(f"SELECT * FROM {table}").fetchall())

    return {
        **{("snapshot", *row[:2]): row for row in await rows("snapshot")},
        **{("subscription", row[0]): row for row in await rows("subscription")},
        **{("parked", *row[:2]): row for row in await rows("parked")},
        **{("meta", "policy", each.name): each for each in await store.retention.list()},
        **{("meta", "correction", each.id): each for each in store.corrections.all},
    }


async def contents_of(node: Node) -> dict[str, Contents]:
    """Return the contents of each store."""
    return {
        name: Contents(store.head, store.history, await events_of(store), await others_of(store))
        for name, store in node.stores.items()
    }
