"""Integrity hashes: a SHA-256 chain over every stored field of a stream's events, and digests of other rows.

The journal's xxh3 checksums detect torn writes, whereas these hashes detect a changed byte in any data that a reader
can receive. Each event's hash includes the previous event's hash, so swapped or missing rows are detected too.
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
    own_id: bool,  # noqa: FBT001 - data to hash, not a mode flag
    reading_us: int,
    occurred_us: int | None = None,
) -> bytes:
    """Return an event's chain value: the SHA-256 of the previous value and all stored fields of the event."""
    # Without `occurred_us`, the hash must match those stored before that field existed.
    fields = (row, own_id, reading_us) if occurred_us is None else (row, own_id, reading_us, occurred_us)
    return sha256(previous + _encode(fields)).digest()


def stream_digest(name: str, version: int, visible_from: int, tombstoned: bool, chain: bytes) -> bytes:  # noqa: FBT001 - a column
    """Digest of a row of the stream table."""
    return row_digest((name, version, visible_from, bool(tombstoned), chain))


def row_digest(fields: Sequence[Any]) -> bytes:
    """Return the 16-byte digest of a row. Used for all tables except the event table."""
    return sha256(_encode(fields)).digest()[:16]
