"""Writes to stdout and stderr without crashing or hanging. Output to a closed, full or stalled stream is dropped."""

from __future__ import annotations

import os
import stat
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, TextIO

from shoal.base.portable.files import open_file
from shoal.base.portable.streams import append_always, wait_until_writable

STDOUT: Final = 1
STDERR: Final = 2
WRITE_TIMEOUT_MS: Final = 500


def open_standard_files() -> None:
    """Open /dev/null in place of a closed stdin, stdout or stderr. Call this before anything else.

    Otherwise the next file that is opened gets that descriptor, and printed text goes into that file.
    """
    # A new file gets the lowest free descriptor, so this fills each gap among 0, 1 and 2.
    while (descriptor := open_file(os.devnull, os.O_RDWR)) <= STDERR:
        pass
    os.close(descriptor)


def print_line(line: str, stream: TextIO | None = None) -> None:
    """Print a line to `stream` (default: stderr). Drop it if the stream fails or blocks for `WRITE_TIMEOUT_MS`."""
    target = sys.stderr if stream is None else stream
    if target is None:  # the stream was closed before Python started
        return
    with suppress(OSError, ValueError):
        if _is_writable(target):
            target.write(f"{line}\n")
            target.flush()


def _is_writable(stream: TextIO) -> bool:
    """Wait up to `WRITE_TIMEOUT_MS` for the stream to become writable, and return whether it did."""
    try:
        descriptor = stream.fileno()
    except OSError:
        return True  # the stream has no file descriptor
    return wait_until_writable(descriptor, WRITE_TIMEOUT_MS)


def print_ready(line: str) -> None:
    """Print a line to stdout."""
    print_line(line, sys.stdout)


def flush_or_discard() -> None:
    """Flush stdout and stderr before exit, dropping what cannot be written, so that the exit code is unaffected."""
    for stream in (sys.stdout, sys.stderr):
        try:
            if stream is not None:
                stream.flush()
        except (OSError, ValueError):
            nowhere = open_file(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, stream.fileno())
            os.close(nowhere)


class LogFiles:
    """Reopens the files to which stdout and stderr are redirected, for log rotation.

    The constructor puts the files in append mode, so that lines go to the end even after a file is truncated.
    """

    def __init__(self) -> None:
        self._paths: dict[int, Path] = {}
        for descriptor in (STDOUT, STDERR):
            with suppress(OSError):
                status = os.fstat(descriptor)
                path = Path(f"/proc/self/fd/{descriptor}").readlink()
                if stat.S_ISREG(status.st_mode) and path.samefile(f"/proc/self/fd/{descriptor}"):
                    self._paths[descriptor] = path
                    append_always(descriptor)

    def reopen(self) -> str:
        """Reopen each file by its path, creating it if needed. Blocks. Returns an error message, or "" on success."""
        problem = ""
        for descriptor, path in self._paths.items():
            try:
                mode = stat.S_IMODE(os.fstat(descriptor).st_mode)
                opened = open_file(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, mode)
            except OSError as error:
                problem = (
                    f"{path} cannot be opened again ({error.strerror}), so the previous file stays in use"
                )
            else:
                os.dup2(opened, descriptor)
                os.close(opened)
        return problem
