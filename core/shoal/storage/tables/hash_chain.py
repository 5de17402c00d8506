"""Integrity: a SHA-256 chain over every stored field of a stream's events, and digests of other rows.

The journal's xxh3 checksums detect torn writes, whereas these hashes detect a changed byte in any data that a
reader can receive. An event's chain value covers the previous one, so swapped or missing rows are detected
too.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256
from typing import Any

import msgspec

GENESIS = bytes(32)
_encode = msgspec.msgpack.Encoder().encode


def link(
    previous: bytes,
    row: Sequence[Any],
    own_id: bool,  # noqa: FBT001 - a field
    reading_us: int,
    occurred_us: int | None = None,
) -> bytes:
    """Return an event's chain value: the SHA-256 of the previous value and all stored fields of the event."""
    if occurred_us is None:  # same hash as in files without the `occurred_us` column
        return sha256(previous + _encode((row, own_id, reading_us))).digest()
    return sha256(previous + _encode((row, own_id, reading_us, occurred_us))).digest()


def stream_digest(name: str, version: int, visible_from: int, tombstoned: bool, chain: bytes) -> bytes:  # noqa: FBT001 - a column
    """Digest of a row of the stream table."""
    return row_digest((name, version, visible_from, bool(tombstoned), chain))


def row_digest(fields: Sequence[Any]) -> bytes:
    """Digest of a row outside the event table, 16 bytes."""
    return sha256(_encode(fields)).digest()[:16]
