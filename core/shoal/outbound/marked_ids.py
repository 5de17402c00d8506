"""Ids by which a store recognises a message that it has sent, if the message comes back to it."""

from __future__ import annotations

from hashlib import blake2b


def marked_id(uuid: str, store: str, history: str) -> str:
    """Return `uuid` with its last 12 digits replaced by a hash of its other digits, `store` and `history`.

    Marking an id a second time does not change it, so an id is the store's own if marking leaves it as it is.
    """
    return uuid[:24] + blake2b(f"{uuid[:24]} {store} {history}".encode(), digest_size=6).hexdigest()
