"""Write a file atomically and durably."""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from shoal.system.ownership import give_to_owner
from shoal_host.exits import USAGE, Failure


@contextmanager
def new_file(path: Path) -> Iterator[BinaryIO]:
    """Write a file under another name; it gets its own when the block ends without an error, else it is removed.

    Raises Failure when `path` is there already or cannot be written, OSError when it cannot be begun.
    """
    if path.exists():
        raise Failure(f"{path} is there already: choose another name, or remove it first", USAGE)
    descriptor, name = tempfile.mkstemp(prefix=f"{path.name}.", suffix=".part", dir=path.parent)
    part = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as file:
            give_to_owner(descriptor, path.parent)
            yield file
            file.flush()
            os.fsync(file.fileno())
        part.replace(path)
        _sync_directory(path.parent)
    except OSError as error:
        raise unwritable(path, error) from error
    finally:
        part.unlink(missing_ok=True)


def unwritable(path: Path, error: OSError) -> Failure:
    """Why a file cannot be written, in words that say what to do."""
    if error.errno in {errno.ENOSPC, errno.EDQUOT}:
        return Failure(f"the disk has no room for {path}: free some space, or write to another disk")
    return Failure(f"{path} cannot be written ({error.strerror}): write it to another disk")


def _sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
