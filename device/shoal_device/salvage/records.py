"""The files through which the agent and the salvage job communicate. All functions block, and may raise OSError."""

from __future__ import annotations

from pathlib import Path
from typing import TypeVar

import msgspec

from shoal import config
from shoal.firmware.device import StartSalvage
from shoal_device.paths import BoardPaths

T = TypeVar("T")


class Order(msgspec.Struct, frozen=True):
    """An accepted request. `inode` identifies the damaged directory, whichever name it has at the moment."""

    request: StartSalvage
    inode: int
    starts: int = 0


def read_record(file: Path, shape: type[T]) -> T | None:
    """Return the content of `file`, or None if it is missing or damaged."""
    try:
        return msgspec.json.decode(file.read_bytes(), type=shape)
    except (FileNotFoundError, msgspec.DecodeError, UnicodeError):
        return None


def store_config(paths: BoardPaths) -> config.Config:
    """Return the configuration with which the board runs its node. Raises ConfigError."""
    return config.load({}, {}, paths.store_config.read_text("utf-8"))
