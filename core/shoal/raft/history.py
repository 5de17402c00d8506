"""The history of a Raft group, which determines whether two positions can be compared.

A restored backup or a recovered cluster may lack acknowledged events and reuses their positions. Both
therefore begin a new history by adding a random mark to the configuration.

The mark is stored among the retired keys, as 8 bytes that begin with four zeros. A separate field would be
clearer, but the first release drops unknown fields when it changes the configuration, and recomputes a
journal segment's checksum from the header fields that it has read. It preserves retired keys unchanged.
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
    """The entries of `Configuration.retired_keys`."""
    return [retired[at : at + KEY_PREFIX_BYTES] for at in range(0, len(retired), KEY_PREFIX_BYTES)]


def is_mark(prefix: bytes) -> bool:
    """Whether an entry of `retired_keys` is a history mark. One real key in 4 billion looks like one."""
    return prefix.startswith(_LEAD)


def with_new_history(configuration: Configuration, random_bytes: bytes) -> Configuration:
    """The configuration with its history mark replaced by a new one of `MARK_BYTES` random bytes."""
    if len(random_bytes) != MARK_BYTES:
        raise ValueError(f"a mark has {MARK_BYTES} random bytes, not {len(random_bytes)}")
    keys = [prefix for prefix in prefixes(configuration.retired_keys) if not is_mark(prefix)]
    return structs.replace(configuration, retired_keys=b"".join((_LEAD + random_bytes, *keys)))


def history_id(configuration: Configuration, cluster_id: str, created_index: int) -> str:
    """The id of one store's history, 16 hexadecimal digits, the same on every member.

    `created_index` is the entry that created the store: a store that was dropped and created again under the same name
    counts its positions from 1 again.
    """
    return _id_of(configuration.retired_keys, cluster_id, created_index)


@lru_cache(maxsize=1024)
def _id_of(retired_keys: bytes, cluster_id: str, created_index: int) -> str:
    """The history id. It is cached, because every HTTP response carries it."""
    mark = b"".join(prefix for prefix in prefixes(retired_keys) if is_mark(prefix))
    whole = b"%d:%b:%b" % (created_index, mark, cluster_id.encode())
    return blake2b(whole, digest_size=8).hexdigest()
