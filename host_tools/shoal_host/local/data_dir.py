"""Locates the files of a node, for commands that inspect them on this machine."""

from __future__ import annotations

import os
import re
from pathlib import Path

from shoal.base.portable.files import open_file
from shoal.base.portable.locks import lock, unlock
from shoal.base.portable.machine import IS_POSIX
from shoal.errors import ConfigError, NotFound
from shoal.system.node_files import LOCK_FILE
from shoal_host.local.cluster_layout import count_nodes


def refuse_cluster(data_dir: Path) -> None:
    """Raise ConfigError if `data_dir` is the parent directory of several nodes, from `shoal up --nodes`."""
    if count_nodes(data_dir):
        raise ConfigError(
            "--data-dir",
            f"{data_dir} holds several nodes: name the directory of one, such as {data_dir / 'n1'}",
        )


def has_node_data(data_dir: Path) -> bool:
    """Return whether a node was ever started on this directory."""
    return (data_dir / "db" / "CURRENT").exists()


def require_node_data(data_dir: Path) -> None:
    """Check that `data_dir` is the data directory of one node.

    Raises NotFound if no node was ever started on it, and ConfigError if it contains several nodes.
    """
    refuse_cluster(data_dir)
    if not has_node_data(data_dir):
        raise NotFound(f"no node has been started on {data_dir}; pass another directory with --data-dir")


def database_file(data_dir: Path, store: str) -> Path:
    """Return the path of the SQLite file of `store`. Raises NotFound, whose message lists the existing stores."""
    require_node_data(data_dir)
    files = _database_files(data_dir)
    if store not in files:
        hint = (
            f"it has {', '.join(sorted(files))}"
            if files
            else "stores may be configured with their own directories"
        )
        raise NotFound(f"{data_dir} has no database for the store {store!r}: {hint}")
    return files[store]


def _database_files(data_dir: Path) -> dict[str, Path]:
    """Map each store's name to its newest database file in the directory that `db/CURRENT` names."""
    root = data_dir / "db"
    directory = root / (root / "CURRENT").read_text("utf-8", "replace").strip()
    found: dict[str, tuple[int, Path]] = {}
    for path in directory.glob("*.db"):
        if named := re.fullmatch(r"(.+)-(\d+)\.db", path.name):
            store = named[1]
            created = int(named[2])
            found[store] = max(found.get(store, (0, path)), (created, path))
    return {store: path for store, (_, path) in found.items()}


def in_use(data_dir: Path) -> bool:
    """Return whether a `shoald` is running on this directory."""
    if not IS_POSIX:  # no node runs on Windows
        return False
    try:
        descriptor = open_file(data_dir / LOCK_FILE, os.O_RDONLY)
    except OSError:
        return False
    try:
        lock(descriptor, shared=True)
        unlock(descriptor)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False
