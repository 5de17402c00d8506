"""The commands, and the rules by which they are refused.

Whoever sends a command chooses its `command_id`. Sent again with that id, it returns its first result and stores
nothing. `decide` calls a decision again if another writer was faster, so a decision has no other effects.
"""

from dataclasses import dataclass
from uuid import UUID

import shoal
from shoal import Appended, NewEvent

from .events import Cancelled, Paid, Placed, Shipped, decode, encode
from .ids import uuid7

PRICES_CENTS = {"cocoa": 450, "coffee": 1_190, "mug": 800, "tea": 620}
MOST_ITEMS = 100


class Refused(Exception):
    """A command breaks a rule of the shop. Nothing was stored."""


@dataclass
class Order:
    """What the decisions need to know. It has no `snapshot_revision`: three events cost less than a snapshot."""

    status: str = "unknown"
    customer: str = ""
    cents: int = 0

    def apply(self, event: shoal.Event) -> None:
        """Take the order's next event into account."""
        if isinstance(placed := decode(event), Placed):
            self.customer = placed.customer
            self.cents = placed.cents
        self.status = event.event_type

    def require(self, status: str) -> None:
        """Refuse the command unless the order has this status."""
        if self.status != status:
            raise Refused(f"the order is {self.status}")


def new_order_id() -> str:
    """Return the name of a new order's stream."""
    return f"order-{uuid7()}"


async def place(
    store: shoal.Store, order_id: str, customer: str, article: str, quantity: int, *, command_id: UUID
) -> Appended:
    """Place an order at today's price."""

    def decision(order: Order) -> list[NewEvent]:
        order.require("unknown")
        if article not in PRICES_CENTS:
            raise Refused(f"the shop does not sell {article!r}")
        if not 1 <= quantity <= MOST_ITEMS:
            raise Refused(f"order between 1 and {MOST_ITEMS} items")
        return [encode(Placed(customer, article, quantity, quantity * PRICES_CENTS[article]))]

    return await store.decide(order_id, Order, decision, command_id=command_id)


async def pay(store: shoal.Store, order_id: str, cents: int, *, command_id: UUID) -> Appended:
    """Pay the whole price of an order."""

    def decision(order: Order) -> list[NewEvent]:
        order.require("placed")
        if cents != order.cents:
            raise Refused(f"the order costs {order.cents} cents")
        return [encode(Paid(order.customer, cents))]

    return await store.decide(order_id, Order, decision, command_id=command_id)


async def cancel(store: shoal.Store, order_id: str, *, command_id: UUID) -> Appended:
    """Cancel an order that is not paid."""

    def decision(order: Order) -> list[NewEvent]:
        order.require("placed")
        return [encode(Cancelled(order.customer))]

    return await store.decide(order_id, Order, decision, command_id=command_id)


async def ship(store: shoal.Store, order_id: str, *, command_id: UUID) -> Appended:
    """Ship an order that is paid."""

    def decision(order: Order) -> list[NewEvent]:
        order.require("paid")
        return [encode(Shipped(order.customer))]

    return await store.decide(order_id, Order, decision, command_id=command_id)
