"""Detects when keys or certificates are replaced on disk, so that the node can use them without a restart."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final, Generic, TypeVar

from shoal.errors import ConfigError

POLL_S: Final = 10.0

_log: Final = logging.getLogger("shoal.keys")

T = TypeVar("T")
FileSignature = tuple[tuple[int, int, int], ...]


def file_signature(files: Sequence[Path]) -> FileSignature:
    """Return a value that changes when any of the files is replaced. Does blocking I/O."""
    found = []
    for file in files:
        try:
            status = file.stat()
            found.append((status.st_mtime_ns, status.st_size, status.st_ino))
        except OSError:
            found.append((0, 0, 0))
    return tuple(found)


class KeyWatch(Generic[T]):
    """Watches key and certificate files, and calls `use` with the result of `load` whenever they change.

    - `load` runs in a thread.
    - If `load` or `use` raises ConfigError, the error is logged once and the previous result stays in use.
    - `loaded` is the `file_signature` value of the files already in use. By default it is computed when `run` starts.

    Start `run` as a supervised task.
    """

    def __init__(
        self,
        files: Sequence[Path],
        load: Callable[[], T],
        use: Callable[[T], None],
        *,
        loaded: FileSignature | None = None,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._files = files
        self._load = load
        self._use = use
        self._loaded = loaded
        self._sleep = sleep
        self._last_error = ""
        self._lock = asyncio.Lock()

    async def run(self) -> None:
        """Poll the files until cancelled."""
        if self._loaded is None:
            self._loaded = await asyncio.to_thread(file_signature, self._files)
        while True:
            await self._sleep(POLL_S)
            await self.poll()

    async def poll(self) -> None:
        """Check the files now."""
        async with self._lock:
            seen = await asyncio.to_thread(file_signature, self._files)
            if seen != self._loaded and await self._reload():
                self._loaded = seen

    async def _reload(self) -> bool:
        """Load the key and certificate files, and start using them.

        Returns False if the files are invalid or do not match, so that the next poll retries.
        """
        try:
            self._use(await asyncio.to_thread(self._load))
        except ConfigError as error:
            if str(error) != self._last_error:
                _log.warning("the new key is not used, and the previous key stays in use: %s", error)
            self._last_error = str(error)
            return False
        self._last_error = ""
        _log.info("new keys or certificates are in use: %s", ", ".join(map(str, self._files)))
        return True
