"""The store that these scenarios share: short streams with random names, and many types and tags."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Final
from uuid import UUID

import shoal
from shoal.types import NO_STREAM, NewEvent, StreamWrite

TYPES: Final = tuple(f"step-{number}" for number in range(60))
SHOPS: Final = tuple(f"shop:{number}" for number in range(60))
ORDER_EVENTS: Final = 4
_AT_ONCE: Final = 250


def order_id(number: int) -> str:
    """Return the stream of an order."""
    return f"order-{UUID(int=Random(number).getrandbits(128), version=4)}"  # noqa: S311 - no secret


async def fill_orders(data_dir: Path, events: int) -> None:
    """Build and close a store. Each order has the tags of its shop and of its own customer."""
    orders = range(events // ORDER_EVENTS)
    async with shoal.open(data_dir=data_dir) as store:
        for start in orders[::_AT_ONCE]:
            await store.streams.append_many([*map(_order, orders[start : start + _AT_ONCE])])


def _order(number: int) -> StreamWrite:
    tags = [f"customer:{number}", SHOPS[number % len(SHOPS)]]
    steps = range(number * ORDER_EVENTS, (number + 1) * ORDER_EVENTS)
    events = [
        NewEvent(TYPES[step % len(TYPES)], {"cents": step % 9_973, "article": f"a{step % 499}"}, tags=tags)
        for step in steps
    ]
    return StreamWrite(order_id(number), NO_STREAM, events)
