"""The files of a device, and their implementation as a local folder for MicroPython's unix port."""

from __future__ import annotations

from pathlib import Path
from typing import Protocol

from shoal.system.durable import write_durably


class DeviceFiles(Protocol):
    """Paths are relative to the directory with main.py. Every method may raise Failure or OSError."""

    def names(self, directory: str) -> list[str]:
        """The files in a directory, without subdirectories. A missing directory has none."""

    def read(self, path: str) -> bytes | None:
        """The content of a file, or None if it is missing."""

    def write(self, path: str, content: bytes) -> None:
        """Create or replace a file in one step, and create its directories."""

    def remove(self, path: str) -> None:
        """Remove a file if it exists."""


class Folder:
    """The files of a device in a directory of this machine."""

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
