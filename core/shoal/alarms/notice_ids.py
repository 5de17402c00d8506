"""Ids by which a store recognises its own notifications when a broker sends them back to one of its inputs."""

from __future__ import annotations

from hashlib import blake2b


def marked_id(uuid: str, store: str, history: str) -> str:
    """Replace a UUID's last 12 digits with a hash of the others and the store. A marked id is returned unchanged."""
    return uuid[:24] + blake2b(f"{uuid[:24]} {store} {history}".encode(), digest_size=6).hexdigest()
