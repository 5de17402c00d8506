"""Customers and a warehouse that send commands. `web.py` has a web server in their place."""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import shoal
from shoal.errors import Unavailable

from . import orders
from .ids import uuid7
from .projection import Tables, orders_with

log = logging.getLogger("shop")


async def simulate(store: shoal.Store, tables: Tables, pause_s: float, stop: asyncio.Event) -> None:
    """Let a customer order after each pause, and ship what is paid, until `stop` is set."""
    while not stop.is_set():
        # The tables may be a moment behind. That does no harm, because each command decides from the store.
        for order_id in await asyncio.to_thread(orders_with, tables, "paid"):
            await send(partial(orders.ship, store, order_id), f"{order_id}: ship")
        await visit(store)
        with suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), pause_s)


async def visit(store: shoal.Store) -> None:
    """Place an order, and then pay or cancel it."""
    order_id = orders.new_order_id()
    customer = f"customer-{random.randrange(1_000)}"
    article = random.choice(list(orders.PRICES_CENTS))
    quantity = random.randint(1, 3)
    place = partial(orders.place, store, order_id, customer, article, quantity)
    await send(place, f"{order_id}: place {quantity} x {article}")
    if random.random() < 0.8:
        cents = quantity * orders.PRICES_CENTS[article]
        await send(partial(orders.pay, store, order_id, cents), f"{order_id}: pay {cents} cents")
    else:
        await send(partial(orders.cancel, store, order_id), f"{order_id}: cancel")


async def send(command: Callable[..., Awaitable[object]], what: str) -> None:
    """Send a command until it is stored or refused. An attempt that fails may have stored it, so all use one id."""
    command_id = uuid7()
    while True:
        try:
            await command(command_id=command_id)
        except Unavailable as error:
            log.warning("%s: trying again: %s", what, error)
            await asyncio.sleep(1)
            continue
        except orders.Refused as refusal:
            log.info("%s: refused: %s", what, refusal)
        else:
            log.info("%s", what)
        return
