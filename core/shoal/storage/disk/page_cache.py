"""Makes the kernel forget its copy of a database, so that the next reads show what the disk really holds."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from shoal.base.portable.files import drop_cached


def forget_cached(path: Path) -> None:
    """Drop the unchanged pages of a file that this process has open from the page cache. Only Linux supports this.

    The file is not opened again, because closing any descriptor of a file releases all of SQLite's locks on it.
    """
    descriptors = Path("/proc/self/fd")
    if not descriptors.is_dir():
        return
    wanted = path.stat()
    for entry in descriptors.iterdir():
        with suppress(OSError):  # another thread has closed the descriptor meanwhile
            if os.path.samestat(os.fstat(int(entry.name)), wanted):
                drop_cached(int(entry.name))
                return
