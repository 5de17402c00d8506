"""The files through which the agent and the salvage job communicate. All functions block, and may raise OSError."""

from __future__ import annotations

from pathlib import Path
from typing import Generic, TypeVar

import msgspec

from shoal import config
from shoal.firmware.device import StartRestore, StartSalvage
from shoal_device.paths import BoardPaths

T = TypeVar("T")
Request_co = TypeVar("Request_co", bound=StartSalvage | StartRestore, covariant=True)


class Order(msgspec.Struct, Generic[Request_co], frozen=True):
    """A request for a salvage or a restore, which the agent has accepted and the job carries out.

    `inode` identifies the data directory that is to be replaced, even after it was renamed. `starts` counts the job's
    attempts.
    """

    request: Request_co
    inode: int
    starts: int = 0

    def result_file(self, paths: BoardPaths) -> Path:
        """Return the file for the outcome."""
        return paths.restore_result if isinstance(self.request, StartRestore) else paths.salvage_result

    def aside(self, paths: BoardPaths) -> Path:
        """Return where the former directory is kept."""
        restores = isinstance(self.request, StartRestore)
        return paths.before_restore(self.request.id) if restores else paths.damaged_store


AnyOrder = Order[StartSalvage | StartRestore]


def read_order(paths: BoardPaths) -> AnyOrder | None:
    """Return the order, or None if it is missing or damaged."""
    file = paths.salvage_order
    return read_record(file, Order[StartSalvage]) or read_record(file, Order[StartRestore])


def read_record(file: Path, shape: type[T]) -> T | None:
    """Return the content of `file`, or None if it is missing or damaged."""
    try:
        return msgspec.json.decode(file.read_bytes(), type=shape)
    except (FileNotFoundError, msgspec.DecodeError, UnicodeError):
        return None


def store_config(paths: BoardPaths) -> config.Config:
    """Return the configuration with which the board runs its node. Raises ConfigError."""
    return config.load({}, {}, paths.store_config.read_text("utf-8"))
