"""Identifies the history of a Raft group. Event positions are comparable only within one history.

A cluster that is restored from a backup or recovered may have lost acknowledged events, and it reuses their positions.
Restore and recovery therefore begin a new history, by adding a random *history mark* to the configuration.

The mark is 8 bytes that begin with four zeros. It is stored in `retired_keys`, which shoal's first release preserves. A
separate field would break that release, which drops unknown fields when it changes the configuration and omits them
when it recomputes a segment header's checksum.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b
from typing import Final

from msgspec import structs

from shoal.raft.log import Configuration

KEY_PREFIX_BYTES: Final = 8
_LEAD: Final = bytes(4)
MARK_BYTES: Final = KEY_PREFIX_BYTES - len(_LEAD)
"""The number of random bytes in a history mark."""


def prefixes(retired: bytes) -> list[bytes]:
    """Split `Configuration.retired_keys` into its 8-byte entries."""
    return [retired[at : at + KEY_PREFIX_BYTES] for at in range(0, len(retired), KEY_PREFIX_BYTES)]


def is_mark(prefix: bytes) -> bool:
    """Return whether an entry of `retired_keys` is a history mark.

    A real key's hash is mistaken for a mark with a probability of 1 in 4 billion.
    """
    return prefix.startswith(_LEAD)


def with_new_history(configuration: Configuration, random_bytes: bytes) -> Configuration:
    """Return `configuration` with a new history mark, made from `random_bytes`, in place of any old mark."""
    if len(random_bytes) != MARK_BYTES:
        raise ValueError(f"a mark has {MARK_BYTES} random bytes, not {len(random_bytes)}")
    keys = [prefix for prefix in prefixes(configuration.retired_keys) if not is_mark(prefix)]
    return structs.replace(configuration, retired_keys=b"".join((_LEAD + random_bytes, *keys)))


def history_id(configuration: Configuration, cluster_id: str, created_index: int) -> str:
    """Return the id of a store's history: 16 hexadecimal digits that are the same on every member.

    `created_index` is the index of the entry that created the store. It is part of the id because positions restart at
    1 when a store is dropped and created again under the same name.
    """
    return _id_of(configuration.retired_keys, cluster_id, created_index)


@lru_cache(maxsize=1024)
def _id_of(retired_keys: bytes, cluster_id: str, created_index: int) -> str:
    """The history id. It is cached, because every HTTP response carries it."""
    mark = b"".join(prefix for prefix in prefixes(retired_keys) if is_mark(prefix))
    whole = b"%d:%b:%b" % (created_index, mark, cluster_id.encode())
    return blake2b(whole, digest_size=8).hexdigest()
