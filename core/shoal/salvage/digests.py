"""Checks rows against their digests, and repairs those in which a single bit has flipped. This module does no I/O."""

# A row's digest (`hash_chain.row_digest`) is the first 16 bytes of the SHA-256 of its fields in msgpack.

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from typing import Any, Final

import msgspec

MENDED_BYTES: Final = 4096
"""The size of the largest row in which every bit is tried."""
_SAME_BYTES: Final = 12
"""Two unrelated hashes of up to 32 bytes agree in this many bytes less than once in 2**68 times."""


def resembles(computed: bytes, stored: bytes | None) -> bool:
    """Whether `stored` is the hash `computed`, perhaps with some damaged bytes."""
    if computed == stored:
        return True
    return sum(one == other for one, other in zip(computed, stored or b"", strict=False)) >= _SAME_BYTES


def mended(fields: Sequence[Any], digest: bytes) -> Sequence[Any] | None:
    """Return the fields from which `row_digest` computed `digest`, or None if more than one bit of them is wrong."""
    try:
        encoded = msgspec.msgpack.encode(fields)
    except UnicodeEncodeError:
        # Damage has left a text that is not valid Unicode, so there are no bytes to try.
        return None
    # If the digest matches at least nearly, the fields are intact, and any damage is in the digest itself.
    if resembles(sha256(encoded).digest(), digest):
        return fields
    for each in flips(encoded) if len(encoded) <= MENDED_BYTES else ():
        if sha256(each).digest()[:16] == digest:
            return tuple(msgspec.msgpack.decode(each))
    return None


def flips(content: bytes) -> Iterator[bytearray]:
    """Yield the content with each of its bits flipped in turn. The same buffer is used again."""
    changed = bytearray(content)
    for at, byte in enumerate(content):
        for bit in range(8):
            changed[at] = byte ^ 1 << bit
            yield changed
        changed[at] = byte


def checked_meta(rows: Iterable[Sequence[Any]]) -> dict[str, Any] | None:
    """Return the content of a meta table without its digest, or None if the rows do not match that."""
    meta = dict(tuple(row) for row in rows)
    digest = meta.pop("digest", None)
    pairs = mended(sorted(meta.items()), digest) if isinstance(digest, bytes) else None
    return None if pairs is None else dict(pairs)
