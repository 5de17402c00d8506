"""Gives each history (timeline) of a cluster an id. Event positions are comparable only within one history.

A restored or recovered cluster may have lost acknowledged events, and reuses their positions. It therefore starts a new
history, by adding a *history mark* to its Raft configuration. The mark is four zero bytes and four random bytes.
A cluster that has lost events in a fork keeps its members, so it keeps that mark too, and adds a second one.

The mark is stored in the existing field `retired_keys`, for compatibility with shoal's first release. That release
would drop a new field, and so compute a wrong checksum for journal segment headers, which include the configuration.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from msgspec import structs

from shoal.raft.log import Configuration

KEY_PREFIX_BYTES: Final = 8
_LEAD: Final = bytes(4)
MARK_BYTES: Final = KEY_PREFIX_BYTES - len(_LEAD)
"""The number of random bytes in a history mark, the id of the cluster's timeline of events.

A restore or recovery creates a new mark, which lets clients detect that events may have been lost.
"""


def prefixes(retired: bytes) -> list[bytes]:
    """Split `Configuration.retired_keys` into its 8-byte entries."""
    return [retired[at : at + KEY_PREFIX_BYTES] for at in range(0, len(retired), KEY_PREFIX_BYTES)]


def is_mark(prefix: bytes) -> bool:
    """Return whether an entry of `retired_keys` is a history mark, instead of a key's hash.

    A real key hash is mistaken for a history mark with a probability of 1 in 4 billion.
    """
    return prefix.startswith(_LEAD)


def mark_of(configuration: Configuration) -> bytes:
    """Return the first history mark of a configuration, or b"" if it has none, as in clusters of the first release."""
    return _mark_in(configuration.retired_keys)[:KEY_PREFIX_BYTES]


def began_with_fork(configuration: Configuration) -> bool:
    """Return whether `after_fork` has begun the history of a configuration."""
    return len(_mark_in(configuration.retired_keys)) > KEY_PREFIX_BYTES


def _mark_in(retired: bytes) -> bytes:
    return b"".join(prefix for prefix in prefixes(retired) if is_mark(prefix))


def with_new_history(configuration: Configuration, random_bytes: bytes) -> Configuration:
    """Return `configuration` with a new history mark, replacing any previous mark.

    The mark is a random id, made from `random_bytes`. A new mark signals that earlier event positions may now refer to
    other events.
    """
    if len(random_bytes) != MARK_BYTES:
        raise ValueError(f"a history mark needs {MARK_BYTES} random bytes, not {len(random_bytes)}")
    keys = [prefix for prefix in prefixes(configuration.retired_keys) if not is_mark(prefix)]
    return structs.replace(configuration, retired_keys=b"".join((_LEAD + random_bytes, *keys)))


def after_fork(
    before: Configuration, others: Iterable[bytes], entropy: Callable[[int], bytes]
) -> Configuration:
    """Return the configuration with a new history, which retires the incarnations of the members on the other side."""
    marks = mark_of(before) or _LEAD + entropy(MARK_BYTES), _LEAD + entropy(MARK_BYTES)
    keys = [prefix for prefix in prefixes(before.retired_keys) if not is_mark(prefix)]
    retired = (each[:KEY_PREFIX_BYTES] for each in others)
    return structs.replace(before, retired_keys=b"".join((*marks, *keys, *retired)))


def history_id(configuration: Configuration, cluster_id: str, created_index: int) -> str:
    """Return 16 hexadecimal digits that identify a store's timeline of events, the same on every member.

    The id depends on `created_index`, the entry that created the store, because a recreated store reuses positions.
    """
    return _id_of(configuration.retired_keys, cluster_id, created_index)


@lru_cache(maxsize=1024)
def _id_of(retired_keys: bytes, cluster_id: str, created_index: int) -> str:
    """Compute `history_id`. The result is cached, because every HTTP response carries it."""
    whole = b"%d:%b:%b" % (created_index, _mark_in(retired_keys), cluster_id.encode())
    return blake2b(whole, digest_size=8).hexdigest()
