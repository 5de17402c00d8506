"""Marks the ids of a store's notifications, so that the store recognises them if an MQTT input receives them."""

from __future__ import annotations

from hashlib import blake2b


def marked_id(uuid: str, store: str, history: str) -> str:
    """Replace a UUID's last 12 digits with a hash of its other digits, `store` and `history`. This is idempotent."""
    return uuid[:24] + blake2b(f"{uuid[:24]} {store} {history}".encode(), digest_size=6).hexdigest()
