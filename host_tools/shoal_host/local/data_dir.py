"""Locates the files of a node, for commands that inspect them on this machine."""

from __future__ import annotations

import fcntl
import os
import re
from pathlib import Path

from shoal.errors import ConfigError, NotFound
from shoal_host.local.cluster_layout import count_nodes


def refuse_cluster(data_dir: Path) -> None:
    """Raises ConfigError for a directory of `shoal up --nodes`, in which each node has its own subdirectory."""
    if count_nodes(data_dir):
        raise ConfigError(
            "--data-dir",
            f"{data_dir} holds several nodes: name the directory of one, such as {data_dir / 'n1'}",
        )


def has_board(data_dir: Path) -> bool:
    """Whether a node was ever started on this directory."""
    return (data_dir / "db" / "CURRENT").exists()


def require_board(data_dir: Path) -> None:
    """Raises NotFound if no node was ever started on the directory, and ConfigError if it holds several nodes."""
    refuse_cluster(data_dir)
    if not has_board(data_dir):
        raise NotFound(f"no node has been started on {data_dir}; name another with --data-dir")


def database_file(data_dir: Path, store: str) -> Path:
    """The SQLite file of `store`. Raises NotFound with the names of the existing stores."""
    require_board(data_dir)
    files = _database_files(data_dir)
    if store not in files:
        hint = (
            f"it has {', '.join(sorted(files))}"
            if files
            else "stores may be configured with their own directories"
        )
        raise NotFound(f"{data_dir} has no database of a store {store!r}: {hint}")
    return files[store]


def _database_files(data_dir: Path) -> dict[str, Path]:
    """The newest file of each store, in the generation that is in use."""
    root = data_dir / "db"
    directory = root / (root / "CURRENT").read_text("utf-8", "replace").strip()
    found: dict[str, tuple[int, Path]] = {}
    for path in directory.glob("*.db"):
        if named := re.fullmatch(r"(.+)-(\d+)\.db", path.name):
            store, created = named[1], int(named[2])
            found[store] = max(found.get(store, (0, path)), (created, path))
    return {store: path for store, (_, path) in found.items()}


def in_use(data_dir: Path) -> bool:
    """Whether a `shoald` runs on this directory."""
    try:
        descriptor = os.open(data_dir / "LOCK", os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        fcntl.flock(descriptor, fcntl.LOCK_UN)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False
