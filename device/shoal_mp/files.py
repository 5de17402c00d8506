"""Writes that survive a power cut."""

import os

_CPYTHON = hasattr(os, "fsync")  # MicroPython syncs in `flush`


def read(path: str) -> bytes:
    """The content of a small file, empty if it is missing or unreadable."""
    try:
        with open(path, "rb") as file:
            return file.read()
    except OSError:
        return b""


def write(path: str, mode: str, *parts: bytes) -> None:
    """Write and sync. The parts are not joined, since a fragmented heap has no room for that."""
    with open(path, mode) as file:
        for part in parts:
            if file.write(part) != len(part):
                raise OSError(28)  # ENOSPC
        file.flush()
        if _CPYTHON:
            os.fsync(file)


def replace(path: str, *parts: bytes) -> None:
    """Create or replace a file, and create its directory. After a power cut it has the old content or the new."""
    directory = path.rpartition("/")[0] or "."
    try:
        os.stat(directory)
    except OSError:
        os.mkdir(directory)
    write(directory + "/.tmp", "wb", *parts)  # one name for all, so that leftovers cannot pile up
    os.rename(directory + "/.tmp", path)
    if _CPYTHON:
        descriptor = os.open(directory, 0)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
