"""Tells customers what has happened to their orders.

A subscription delivers each event at least once. The event's stream and id are therefore the mail's key, by which a
repeat is recognised. Its version would not do, because that changes when a deleted order is brought back.
"""

import asyncio
import os
from pathlib import Path
from urllib.parse import quote

import shoal
from shoal.store.api import Consumer

from .events import ORDERS, Cancelled, Paid, Placed, Shipped, decode

SUBSCRIPTION = "mails"


def subscribe(store: shoal.Store) -> Consumer:
    """Return the consumer for `send`. It keeps each stream in order, so no receipt overtakes a confirmation."""
    return store.subscriptions.subscribe("event_pattern", ORDERS, SUBSCRIPTION)


async def send(outbox: Path, event: shoal.Event) -> None:
    """Send the mail for an event, if it has one. After an error, the subscription delivers the event again later."""
    change = decode(event)
    if (text := _text(change)) is None:
        return
    mail = f"To: {change.customer}\nSubject: Your {event.stream_id}\n\n{text}\n"
    await asyncio.to_thread(_deliver, outbox, f"{event.stream_id}@{event.event_id}", mail)


def _text(event: object) -> str | None:
    """Return the text of the event's mail, or None if it has no mail."""
    match event:
        case Placed():
            return f"Thank you for ordering {event.quantity} x {event.article}. Please pay {event.cents / 100:.2f} EUR."
        case Paid():
            return f"We have received {event.cents / 100:.2f} EUR."
        case Shipped():
            return "Your parcel is on its way."
        case Cancelled():
            return "Your order is cancelled."
        case _:
            return None


def _deliver(outbox: Path, key: str, mail: str) -> None:
    """Stand in for a mail service with idempotency keys: a repeat writes the same file again."""
    with (outbox / f"{quote(key, safe='@')}.txt").open("w", encoding="utf-8") as file:
        file.write(mail)
        file.flush()
        os.fsync(file.fileno())  # An event does not come again once it is acknowledged.
