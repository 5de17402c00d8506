"""Restores backups in place of a node's data, so that the node keeps its names and tokens. All functions block."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec

from shoal.base.portable.files import NO_FOLLOW, open_file
from shoal.config import Config
from shoal.errors import InvalidRequest
from shoal.node.backups.restore import restore_files
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.generation import layout_of
from shoal.storage.journal.segment import Identity
from shoal.system.durable import write_durably
from shoal.system.node_files import KEPT_FILES
from shoal.system.ownership import make_directory_like

_AT_FDCWD: Final = -100
_RENAME_EXCHANGE: Final = 2


def require_replaceable(config: Config, role: str) -> None:
    """Raise InvalidRequest unless the node is alone, and has all its data in one directory."""
    if role == "cache" or config.mode == "jetstream":
        raise InvalidRequest("this node's log is in JetStream: restore that with --nats")
    if role != "single":
        raise InvalidRequest(
            "this node is a member of a cluster of several nodes, which have its events too: see 'Replace a node' "
            "in docs/operate/cluster.md. If all are lost, restore onto a new single node, and add others to it"
        )
    if layout_of(config).other_directories:
        raise InvalidRequest(
            "a store of this node has its own directory: stop the node, move its data aside, and restore with "
            "--data-dir and --config"
        )


def build_replacement(
    files: Sequence[Path], config: Config, former: Identity | None, to: Path, progress: Callable[[int], None]
) -> Identity:
    """Restore `files` into the new directory `to`, with the names of the `former` node. Raises as `restore` does."""
    target = msgspec.structs.replace(config, data_dir=to, stores=())
    if former is not None:
        target = msgspec.structs.replace(target, node_id=former.node_id, cluster_id=former.cluster_id)
    make_directory_like(to, config.data_dir)
    return restore_files(files, target, Dependencies(), progress)


def copy_kept_files(source: Path, target: Path) -> None:
    """Durably copy the `KEPT_FILES` of a stopped node. Raises OSError."""
    for name in KEPT_FILES:
        if (source / name).exists():
            # Root runs this in a directory of the node's user, whose links must not make it copy other files.
            with os.fdopen(open_file(source / name, os.O_RDONLY | NO_FOLLOW), "rb") as file:
                write_durably(target / name, file.read())


def exchange(first: Path, second: Path) -> None:
    """Exchange two names atomically. Between two renames, a node would start with an empty store. Raises OSError."""
    rename = ctypes.CDLL(None, use_errno=True).renameat2  # noqa: TID251 - only services and cards call this
    if rename(_AT_FDCWD, os.fsencode(first), _AT_FDCWD, os.fsencode(second), _RENAME_EXCHANGE) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), str(first), None, str(second))
