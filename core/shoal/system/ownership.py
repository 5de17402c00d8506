"""When root creates a file in another user's directory, these helpers make that user the file's owner.

For example, `sudo shoal tokens create` writes into the directory of a node that runs as its own user. That user must be
able to read and replace the files.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from shoal.base.installation import fitting
from shoal.base.portable.files import DIRECTORY, NO_FOLLOW, open_file, set_mode, set_owner
from shoal.base.portable.machine import user_id

UNSUPPORTED: Final = frozenset({errno.EPERM, errno.EACCES, errno.EINVAL, errno.ENOTSUP, errno.ENOSYS})
"""The errno values that FAT and network shares return for a call that they do not support."""


def is_root() -> bool:
    """Return whether this process runs as root."""
    return user_id() == 0


@contextmanager
def if_supported() -> Iterator[None]:
    """Ignore the errors raised if the file system or container does not allow changing owners or permissions."""
    try:
        yield
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise


def give_to_owner(descriptor: int, directory: Path) -> None:
    """Give a new file or directory the owner and group of `directory`. Does nothing unless run as root.

    If the owner of `directory` is root but its group is not, a service presumably gains access through that group. The
    group's permissions on `directory` are then copied to the new file too.
    """
    if not is_root():
        return
    parent = directory.stat()
    if parent.st_uid == parent.st_gid == 0:
        return
    with if_supported():
        set_owner(descriptor, parent.st_uid, parent.st_gid)
        if parent.st_uid == 0:
            made = os.fstat(descriptor).st_mode
            shared = stat.S_IRWXG if stat.S_ISDIR(made) else stat.S_IRGRP | stat.S_IWGRP
            set_mode(descriptor, stat.S_IMODE(made) | parent.st_mode & shared)


def make_directories(path: Path, mode: int = 0o700) -> None:
    """Create a directory and its missing parents, and apply `give_to_owner` to each. Parents get the default mode."""
    if path.is_dir():
        return
    make_directories(path.parent, 0o777)
    path.mkdir(mode=mode, exist_ok=True)
    if not is_root():
        return
    descriptor = open_file(path, os.O_RDONLY | DIRECTORY | NO_FOLLOW)
    try:
        give_to_owner(descriptor, path.parent)
    finally:
        os.close(descriptor)


def make_directory_like(path: Path, model: Path) -> None:
    """Create a directory that can take the place of `model`. As root, give it the owner and mode of `model`.

    An existing directory is treated likewise if it is empty, and is otherwise left alone.
    """
    make_directories(path)
    if not is_root() or any(path.iterdir()):
        return
    wanted = model.stat()
    descriptor = open_file(path.resolve(), os.O_RDONLY | DIRECTORY | NO_FOLLOW)
    try:
        with if_supported():
            set_owner(descriptor, wanted.st_uid, wanted.st_gid)
            set_mode(descriptor, stat.S_IMODE(wanted.st_mode) | stat.S_IRWXU)
    finally:
        os.close(descriptor)


def prepare_file(path: Path) -> None:
    """If running as root, create the file `path` and give it to the owner of its directory.

    Call this before a library opens the file. Otherwise the library would create it with root as its owner.
    """
    if not is_root():
        return
    with suppress(FileExistsError):
        descriptor = open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
        try:
            give_to_owner(descriptor, path.parent)
        finally:
            os.close(descriptor)


def reason_of(error: OSError) -> str:
    """Return the system's text for an error. A refusal names the user id, to which a container's volume must belong."""
    whom = f" for the user id {user_id()}" if isinstance(error, PermissionError) and user_id() else ""
    return f"{error.strerror or error}{whom}"


def remedy(error: Exception) -> str:
    """Return a `chown` hint if `error` is a permission error on a file, and otherwise an empty string."""
    if not isinstance(error, PermissionError) or error.filename is None:
        return ""
    file = Path(os.fsdecode(error.filename))
    chown = f"chown --reference={file.parent} {file}"
    # `fitting` picks the second text if this process runs on a shoal card.
    return f"{file} belongs to another user: " + fitting(f"sudo {chown}", card=f"over SSH, run {chown}")
