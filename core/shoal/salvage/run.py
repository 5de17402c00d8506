"""The entry point of a salvage. All functions do blocking I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Literal

from shoal.config import Config
from shoal.salvage.report import Report
from shoal.storage.dependencies import Dependencies
from shoal.storage.transfer.backup_file import BackupFile

Progress = Callable[[str, int, int], None]
"""Takes the current step, such as "reading main", and how much of the step's total is done. It is called often."""
Role = Literal["single", "member", "witness", "cache"]


def role_of(damaged: Config) -> Role:
    """Return what kind of node the directory belongs to. Only reads.

    A `member` of a cluster and the `cache` of a JetStream log are better repaired from the other nodes.
    """
    raise NotImplementedError


def salvage(
    damaged: Config,
    target: Config,
    backups: Sequence[BackupFile],
    dependencies: Dependencies,
    progress: Progress,
) -> Report:
    """Make a healthy data directory in the empty `target.data_dir` from what can be read in `damaged.data_dir`.

    The damaged directory is never changed. No node starts on the target until it is complete, and an interrupted
    salvage can be repeated. Raises ConfigError for unusable directories, DataDirLocked if a node uses one of them,
    InvalidRequest for a backup of another store, DiskFull, and StorageError if nothing can be salvaged.
    """
    raise NotImplementedError
