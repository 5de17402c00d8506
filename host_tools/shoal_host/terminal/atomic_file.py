"""Writes a user's files atomically and durably, even on network shares and FAT file systems."""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from shoal.base.portable.files import sync_all
from shoal.system.durable import allowing_shares, sync_directory
from shoal.system.ownership import give_to_owner, if_supported
from shoal_host.terminal.exits import USAGE, Failure, one_line
from shoal_host.terminal.output import note


@contextmanager
def new_file(path: Path) -> Iterator[BinaryIO]:
    """Write a temporary file, and rename it to `path` if the block succeeds. Otherwise remove it.

    Raises Failure if `path` exists or cannot be written.
    """
    _refuse_existing(path)
    try:
        descriptor, name = tempfile.mkstemp(prefix=f"{path.name}.", suffix=".part", dir=path.parent)
    except FileNotFoundError as error:
        raise Failure(f"the directory {path.parent} does not exist: create it, or mount its disk") from error
    except OSError as error:
        raise unwritable(path, error) from error
    part = Path(name)
    try:
        with os.fdopen(descriptor, "w+b") as file:
            give_to_owner(descriptor, path.parent)
            yield file
            file.flush()
            sync_all(file.fileno())
        _refuse_existing(path)  # another program may have created it meanwhile
        part = part.replace(path)
        with allowing_shares():
            sync_directory(path.parent)
    except BaseException as error:
        # Remove the file even if it was already renamed to `path`. Otherwise a retry would fail because `path` exists.
        with suppress(OSError):  # do not mask the original error
            part.unlink()
        if isinstance(error, OSError):
            raise unwritable(path, error) from error
        raise


def _refuse_existing(path: Path) -> None:
    if path.exists():
        raise Failure(f"{path} already exists: choose another name, or remove it first", USAGE)


def unwritable(path: Path, error: OSError) -> Failure:
    """Return a Failure that explains why `path` cannot be written, and what to do."""
    if error.errno in {errno.ENOSPC, errno.EDQUOT}:
        return Failure(f"the disk has no space for {path}: free some space, or write to another disk")
    return Failure(f"{path} cannot be written ({error.strerror}): write it to another disk")


def make_private(path: Path, mode: int) -> None:
    """Restrict a file or directory to its owner, and warn if the file system cannot do that. Raises OSError."""
    with if_supported():
        path.chmod(mode)
    if path.stat().st_mode & 0o077:
        note(
            f"warning: {one_line(str(path))} may hold private keys, but its file system does not restrict who can read "
            "it. Keep that disk or share private."
        )
