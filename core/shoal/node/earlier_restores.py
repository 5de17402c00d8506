"""Tells whether a restore by an earlier release, which did not record that, has made a replacement or a copy."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from shoal.node.backups.token_histories import note_histories
from shoal.storage.tables.database import origins_in
from shoal.storage.tables.schema import RESTORED_FROM


def shows_replacement(data_dir: Path, catalog: dict[str, Any], present: str) -> bool:
    """Return whether the node had a history before its latest restore, which a copy never has. This blocks.

    `catalog` is the catalogue's meta table, and `present` is the history id of the node's log.
    """
    origins = [*origins_in(catalog)]
    if (restored := catalog.get(RESTORED_FROM)) not in origins:
        return False
    since_restore = {present, *origins[origins.index(restored) + 1 :]}
    try:
        return not since_restore.issuperset(note_histories(data_dir))  # without histories, this only reads
    except OSError:
        return False
