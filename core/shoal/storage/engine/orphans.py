"""Orphaned store files, which the catalogue does not list and which are removed at startup."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import Any

from shoal.storage.disk.files import Files
from shoal.storage.engine.engine import Engine, remove_database
from shoal.storage.tables.database import open_connection


def remove_strays(files: Files, engine: Engine, others: Iterable[Path] = ()) -> list[Path]:
    """Remove the store files that the catalogue does not list, and return their paths.

    Such a store was either dropped shortly before the node stopped, or created shortly before a power cut and not yet
    committed in the catalogue. In the second case the leader resends its entries, which must not find a file that
    already holds their events. `others` are the separate directories of stores. Files in them that belong to another
    node are kept.
    """
    elsewhere = (path for directory in others for path in directory.glob("*-*.db"))
    found = {
        *engine.directory.glob("*-*.db"),
        *(path for path in elsewhere if engine.is_own(_meta_of(path, engine.settings.vfs))),
    }
    strays = sorted(found - {engine.path_of(name) for name in engine.created})
    if not strays or not engine.catalog.wal_checkpoint():
        return []
    for path in strays:
        remove_database(files, path)
    return strays


def _meta_of(path: Path, vfs: str | None) -> dict[str, Any]:
    """The `meta` table of a database; empty for one that was never committed."""
    with closing(open_connection(path, cache_bytes=0, vfs=vfs, read_only=True)) as connection:
        if connection.execute("SELECT 1 FROM sqlite_schema WHERE name = 'meta'").fetchone() is None:
            return {}
        return dict(connection.execute("SELECT key, value FROM meta"))
