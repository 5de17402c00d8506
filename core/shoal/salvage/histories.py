"""Finds the history ids that the stores of a damaged or replaced node have had, so that its successor keeps them."""

from __future__ import annotations

from collections.abc import Iterable

from shoal.node.earlier_restores import shows_replacement
from shoal.raft.history import history_id
from shoal.salvage.directory import DamagedDirectory, DamagedStore
from shoal.storage.tables.former_histories import Histories, former_histories, histories_under, merged


def histories_of(directory: DamagedDirectory, stores: Iterable[DamagedStore]) -> Histories:
    """Return the present and the former ids, as far as the directory still shows them."""
    if (identity := directory.identity) is None:
        return {}
    meta = directory.catalog or {}
    present = history_id(directory.configuration, identity.cluster_id, 0)
    keys = [(each.name, each.created_index) for each in stores]
    return merged(
        former_histories(meta, is_replacement=shows_replacement(directory.path, meta, present)),
        histories_under(directory.configuration, identity.cluster_id, keys),
    )
