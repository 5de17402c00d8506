"""Reserved disk space, so that operations which free space still work when another program fills the disk."""

from __future__ import annotations

import threading
from pathlib import Path

from shoal.storage.disk.files import NO_SPACE, Files

NAME = "reserve"


class Reserve:
    """A preallocated file of `size` bytes, which can be released once to make space. It is thread-safe."""

    def __init__(self, files: Files, data_dir: Path, size: int) -> None:
        self._files = files
        self._directory = data_dir
        self._size = size
        self._lock = threading.Lock()
        self.reusable_bytes = 0
        """The free space inside the databases, which they use before they grow."""

    @property
    def floor_bytes(self) -> int:
        """The free space needed for growing databases besides the reserve: half its size, minus `reusable_bytes`."""
        return max(0, self._size // 2 - self.reusable_bytes)

    @property
    def held(self) -> bool:
        """Whether the reserve file exists."""
        return NAME in self._files.names(self._directory)

    @property
    def free_bytes(self) -> int:
        """The free space on the disk that holds the reserve."""
        return self._files.free_bytes(self._directory)

    def hold(self) -> bool:
        """Allocate the reserve if `floor_bytes` stay free afterwards. Returns whether the reserve is held."""
        with self._lock:
            return self._hold()

    def _hold(self) -> bool:
        if self._size == 0 or self.held:
            return self.held
        if self.free_bytes < self._size + self.floor_bytes:
            return False
        fd = self._files.create(self._directory / NAME)
        try:
            self._files.allocate(fd, self._size)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            self._files.unlink(self._directory / NAME)
            return False
        finally:
            self._files.close(fd)
        return True

    def release(self) -> None:
        """Delete the reserve file to free its space."""
        with self._lock:
            if self.held:
                self._files.unlink(self._directory / NAME)
