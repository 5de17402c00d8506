"""The interface to a device's files, and an implementation on a local folder for MicroPython's unix port."""

from __future__ import annotations

from pathlib import Path
from typing import Protocol

from shoal.system.durable import write_durably


class DeviceFiles(Protocol):
    """Access to the files of a device.

    Paths are relative to the directory that contains main.py. Every method may raise Failure or OSError.
    """

    def names(self, directory: str) -> list[str]:
        """Return the names of the files in `directory`, excluding subdirectories, or [] if it does not exist."""

    def read(self, path: str) -> bytes | None:
        """Return the contents of a file, or None if it is missing."""

    def write(self, path: str, content: bytes) -> None:
        """Create or replace a file atomically, creating its parent directories if needed."""

    def remove(self, path: str) -> None:
        """Remove a file if it exists."""


class Folder:
    """A `DeviceFiles` implementation that is backed by a local directory."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def names(self, directory: str) -> list[str]:
        return sorted(path.name for path in (self._root / directory).glob("*") if path.is_file())

    def read(self, path: str) -> bytes | None:
        file = self._root / path
        return file.read_bytes() if file.exists() else None

    def write(self, path: str, content: bytes) -> None:
        write_durably(self._root / path, content)

    def remove(self, path: str) -> None:
        (self._root / path).unlink(missing_ok=True)
