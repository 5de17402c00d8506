"""Tells a mounted disk for archives or backups from its empty mount point, by a file that the owner has put on it."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Final

from shoal.base.portable.files import is_read_only

MARKER: Final = "shoal-archive"


class NotMounted(OSError):
    """The directory has no marker file, so its disk is probably not mounted."""

    def __str__(self) -> str:
        return f"the directory has no file {MARKER}, so its disk is probably not mounted"


def mounted_device(path: Path) -> int:
    """Return the id of the device that holds a marked directory. Raises OSError unless it is mounted."""
    try:
        return (path / MARKER).stat().st_dev
    except FileNotFoundError:
        path.stat()
        raise NotMounted from None


def marked_device(path: Path) -> int:
    """Do as `mounted_device` does, but also raise OSError unless the directory is writable."""
    device = mounted_device(path)
    if not os.access(path, os.W_OK):
        number = errno.EROFS if is_read_only(path) else errno.EACCES
        raise OSError(number, os.strerror(number))
    return device
