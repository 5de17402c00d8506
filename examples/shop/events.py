"""What can happen to an order. Stored events never change, so a field that is added later needs a default."""

from dataclasses import dataclass

import shoal

ORDERS = "order-*"
"""The streams of these events. Each order has its own."""


@dataclass(frozen=True)
class Placed:
    """A customer has ordered an article, for `cents` in total."""

    customer: str
    article: str
    quantity: int
    cents: int


@dataclass(frozen=True)
class Paid:
    """The whole price has arrived."""

    customer: str
    cents: int


@dataclass(frozen=True)
class Shipped:
    """The parcel has left the warehouse."""

    customer: str


@dataclass(frozen=True)
class Cancelled:
    """The customer has withdrawn the order before paying."""

    customer: str


OrderEvent = Placed | Paid | Shipped | Cancelled
_CLASSES: dict[str, type[OrderEvent]] = {
    "placed": Placed,
    "paid": Paid,
    "shipped": Shipped,
    "cancelled": Cancelled,
}
_TYPES = {kind: event_type for event_type, kind in _CLASSES.items()}


def encode(event: OrderEvent) -> shoal.NewEvent:
    """Return the event to append."""
    return shoal.NewEvent(_TYPES[type(event)], event)


def decode(event: shoal.Event) -> OrderEvent:
    """Return what a stored event says. An unknown type is an error, because skipping it could give a wrong state."""
    if event.event_type not in _CLASSES:
        raise ValueError(f"{event.stream_id}@{event.version} has the unknown type {event.event_type!r}")
    return event.data_as(_CLASSES[event.event_type])
