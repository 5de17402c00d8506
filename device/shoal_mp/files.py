"""Reads that survive a passing error, and writes that survive a power cut."""

import os

if False:  # for the type checker: MicroPython has no such modules
    from collections.abc import Callable
    from typing import Any

_CPYTHON = hasattr(os, "fsync")  # MicroPython syncs in `flush`


def retry(reader: "Callable[[str], Any]", path: str, tries: int = 3) -> "Any":
    """The result of `reader(path)`, or b"" if the path does not exist. Raises OSError if all tries fail."""
    try:
        return reader(path)
    except OSError as error:
        if error.args[0] == 2:  # ENOENT
            return b""
        if tries == 1:
            raise
        return retry(reader, path, tries - 1)


def read(path: str, buffer: memoryview | None = None) -> "Any":
    """The content of a small file, in `buffer` if one is given. It is empty if the file is missing. Raises OSError."""

    def reader(path: str) -> bytes | memoryview:
        with open(path, "rb") as file:
            return buffer[: file.readinto(buffer)] if buffer else file.read()

    return retry(reader, path)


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
