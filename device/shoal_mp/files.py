"""Reads that survive a transient error, and writes that survive a power cut."""

import os

if False:  # for the type checker: MicroPython has no such modules
    from collections.abc import Callable
    from typing import Any


def read(path: str, buffer: memoryview | None = None) -> "Any":
    """The content of a small file, in `buffer` if one is given."""
    with open(path, "rb") as file:
        return buffer[: file.readinto(buffer)] if buffer else file.read()


def retry(read: "Callable[..., Any]", *arguments: object) -> "Any":
    """Call `read`, with up to three attempts. Returns b"" if the file is missing. Raises OSError if all fail."""
    for _ in range(3):
        try:
            return read(*arguments)
        except OSError as error:
            if error.args[0] == 2:  # ENOENT
                return b""
            failure = error
    raise failure


def write(path: str, mode: str, *parts: bytes) -> None:
    """Write `parts` to a file and sync it. They are not joined first, as a fragmented heap may lack the room."""
    with open(path, mode) as file:
        for part in parts:
            if file.write(part) != len(part):
                raise OSError(28)  # ENOSPC
        file.flush()
        if hasattr(os, "fsync"):  # MicroPython has no fsync, and syncs in `flush`
            os.fsync(file)


def replace(path: str, *parts: bytes) -> None:
    """Create or replace a file atomically, even across a power cut. Its directory is created if necessary."""
    directory = path.rpartition("/")[0] or "."
    if not retry(os.stat, directory):
        os.mkdir(directory)
    temporary = directory + "/.tmp"  # always the same name, so that leftovers cannot pile up
    write(temporary, "wb", *parts)
    os.rename(temporary, path)
    if hasattr(os, "fsync"):
        descriptor = os.open(directory, 0)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
