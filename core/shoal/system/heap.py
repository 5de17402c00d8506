"""Limits the growth of the C heap. Has no effect on systems without glibc (musl, macOS).

Large responses fragment the heap, and by default glibc keeps the freed memory. This module makes glibc mmap each large
block separately, and release unused pages a few seconds after the last large response.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from shoal.base.portable.machine import c_function

LARGE_BYTES: Final = 256 * 1024
QUIET_S: Final = 3.0

_READ_BUFFER_BYTES: Final = 256 * 1024
_MAP_BYTES: Final = 1024 * 1024
"""malloc uses a separate mmap for each allocation of at least this size.

With a lower threshold, appending 1 MB costs 50% more.
"""
_TRIM_BYTES: Final = 8 * 1024 * 1024
_ARENAS: Final = 2
"""The limit on malloc arenas. By default every thread gets an arena, and each may keep `_TRIM_BYTES` unused."""
_M_ARENA_MAX: Final = -8
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
"""The parameters of mallopt(3), from malloc.h."""


def limit_heap() -> None:
    """Configure glibc's malloc to use less memory: it mmaps large blocks, and creates few arenas.

    This affects the whole process, so call it only from shoal's own programs.
    """
    set_option = c_function("mallopt")
    if set_option is not None:
        set_option(_M_MMAP_THRESHOLD, _MAP_BYTES)
        set_option(_M_TRIM_THRESHOLD, _TRIM_BYTES)
        set_option(_M_ARENA_MAX, _ARENAS)


def keep_read_buffers_on_heap() -> None:
    """Make glibc reuse the memory of asyncio's read buffers. This sets no option, so it suits a user's process.

    asyncio allocates 256 KiB for each read from a socket. glibc maps such a block from the kernel each time, which
    makes an append a third dearer, until the process has once freed a larger block. So this allocates and frees one.
    """
    bytes(2 * _READ_BUFFER_BYTES)


class HeapTrimmer:
    """Returns unused heap memory to the system, `QUIET_S` seconds after the last large request or response.

    Use it from one event loop only.
    """

    def __init__(self, trim: Callable[[], None] | None = None) -> None:
        self._trim = trim or trim_heap
        self._timer: asyncio.TimerHandle | None = None

    def served(self, size: int) -> None:
        """Note that a request or response had `size` bytes.

        After a large one, restart the timer that frees unused memory.
        """
        if size >= LARGE_BYTES:
            self.close()
            self._timer = asyncio.get_running_loop().call_later(QUIET_S, self._begin)

    def close(self) -> None:
        """Cancel the pending trim."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _begin(self) -> None:
        self._timer = None
        asyncio.get_running_loop().run_in_executor(None, self._trim)


def trim_heap() -> None:
    """Return unused pages to the system. This takes milliseconds."""
    trim = c_function("malloc_trim")
    if trim is not None:
        trim(0)
