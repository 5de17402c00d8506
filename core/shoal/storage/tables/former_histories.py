"""The catalogue's record of the history ids that each store has had, after which its folders in archives are named.

A recovery, a fork, a salvage and the restore of a replacement give a store a new id, and the record keeps the former
one. A restored *copy* begins with an empty record, because its original may still run and needs its folders.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from shoal.raft.history import history_id
from shoal.raft.log import Configuration
from shoal.storage.tables.database import ended_by
from shoal.storage.tables.descent import StoreKey, descent_in
from shoal.storage.tables.schema import RESTORED_FROM

_KEY: Final = "former_histories"

Histories = Mapping[StoreKey, Sequence[str]]


class _Record(msgspec.Struct, frozen=True):
    """`restored_from` is the catalogue's `RESTORED_FROM` when the record was written.

    Earlier releases restore the record unchanged, also into a copy, so it counts only while those two agree. Without
    `has_restores`, such a release made the latest restore, if there was one, and the record has only later histories.
    """

    restored_from: str
    has_restores: bool
    histories: dict[StoreKey, list[str]]


def former_histories(meta: Mapping[str, Any], *, is_replacement: bool) -> Histories:
    """Return the former ids of the stores.

    `is_replacement` matters only if an earlier release made the latest restore, since it did not record that.
    """
    record = _record(meta)
    return merged(record.histories, descent_in(meta) if is_replacement and not record.has_restores else {})


def with_former_histories(restored_from: str, histories: Histories) -> dict[str, bytes]:
    """Return the meta value with all former ids, for a catalogue whose `RESTORED_FROM` is `restored_from`."""
    return _encoded(_Record(restored_from, has_restores=True, histories=merged(histories)))


def with_ended_histories(
    meta: dict[str, Any], later: Configuration, cluster_id: str, stores: Iterable[StoreKey]
) -> dict[str, bytes]:
    """Return the meta value that adds the stores' present ids, or nothing unless `later` begins another history."""
    if not ended_by(later, meta, cluster_id, 0):
        return {}
    ended = histories_under(
        msgspec.msgpack.decode(meta["configuration"], type=Configuration), cluster_id, stores
    )
    record = _record(meta)
    return _encoded(msgspec.structs.replace(record, histories=merged(record.histories, ended)))


def histories_under(configuration: Configuration, cluster_id: str, stores: Iterable[StoreKey]) -> Histories:
    """Return the id that each store has under a configuration."""
    return {store: [history_id(configuration, cluster_id, store[1])] for store in stores}


def merged(*parts: Histories) -> dict[StoreKey, list[str]]:
    """Return all ids that the parts have for each store, sorted."""
    stores = sorted({store for part in parts for store in part})
    return {store: sorted({each for part in parts for each in part.get(store, ())}) for store in stores}


def _record(meta: Mapping[str, Any]) -> _Record:
    restored_from = meta.get(RESTORED_FROM, "")
    if (
        _KEY in meta
        and (record := msgspec.msgpack.decode(meta[_KEY], type=_Record)).restored_from == restored_from
    ):
        return record
    return _Record(restored_from, has_restores=False, histories={})


def _encoded(record: _Record) -> dict[str, bytes]:
    return {_KEY: msgspec.msgpack.encode(record)}
