"""The catalogue's record of how far restores have taken over the former histories of each store.

A restore gives a store a new history id, although the positions that the backup has still mean the same events. The
record says which positions those are. It stays true through a later fork or recovery, because every member has at least
the restored data. A salvage writes a new catalogue without the record.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from msgspec import msgpack

from shoal.storage.tables.database import MOST_ORIGINS

_KEY: Final = "descent"

StoreKey = tuple[str, int]
"""A store's name, and the index of the log entry that created it."""


def shared_through(meta: Mapping[str, Any], store: StoreKey, history: str) -> int | None:
    """Return the last position that the store has taken over from `history`, or None if that is not known."""
    return _decoded(meta).get(store, {}).get(history)


def descent_in(meta: Mapping[str, Any]) -> dict[StoreKey, list[str]]:
    """Return the histories from which each store was restored, whether as a replacement or as a copy."""
    return {store: [*shared] for store, shared in _decoded(meta).items()}


def with_descent(
    meta: Mapping[str, Any], positions: Mapping[StoreKey, int], histories: Mapping[int, str]
) -> dict[str, bytes]:
    """Return the meta value after a restore. `histories` has the former ids, by the entry that created the store."""
    earlier = _decoded(meta)
    record = {}
    for store, position in positions.items():
        former = histories.get(store[1])
        shared = earlier.get(store, {}) | ({former: position} if former else {})
        record[store] = dict([*shared.items()][-MOST_ORIGINS:])
    return {_KEY: msgpack.encode(record)}


def _decoded(meta: Mapping[str, Any]) -> dict[StoreKey, dict[str, int]]:
    return msgpack.decode(meta[_KEY], type=dict[StoreKey, dict[str, int]]) if _KEY in meta else {}
