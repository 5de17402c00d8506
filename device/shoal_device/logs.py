"""The logs of a board's services, on a RAM disk. Each service has a current file and one rotated file."""

from __future__ import annotations

import codecs
import os
from contextlib import suppress
from typing import Final

from shoal.firmware.device import LogText
from shoal_device.paths import BoardPaths

LOG_BYTES: Final = 128 * 1024


def append_log(paths: BoardPaths, service: str, output: bytes) -> None:
    """Append to a service's log. If the RAM disk is full, the output is dropped so that the board keeps running."""
    previous, current = paths.logs(service)
    with suppress(OSError):
        current.parent.mkdir(mode=0o700, exist_ok=True)
        with current.open("ab") as file:
            file.write(output)
            if file.tell() >= LOG_BYTES:
                current.replace(previous)


def log_tail(paths: BoardPaths, service: str, size: int = 2048) -> str:
    """The last `size` bytes of a service's log."""
    content = b""
    for file in paths.logs(service):
        with suppress(FileNotFoundError):
            content += file.read_bytes()
    return content[-size:].decode(errors="replace")


def read_log(paths: BoardPaths, service: str, cursor: str | None) -> LogText:
    """Return the service's log output after `cursor`. Does blocking I/O.

    The init process may write or rotate the log during the call. A cursor is an inode number and an offset, so it stays
    valid when rotation renames the file.
    """
    files: dict[str, bytes] = {}
    # Read the current file first. If it is rotated between the two reads, it is read twice rather than missed.
    for path in reversed(paths.logs(service)):
        with suppress(FileNotFoundError), path.open("rb") as file:
            files[str(os.fstat(file.fileno()).st_ino)] = file.read()
    cursor_inode, _, offset = (cursor or "").partition(":")
    content = b""
    end = None
    # Join the files, oldest first, and start over at the cursor. If no file has the cursor, output has been skipped.
    skipped = cursor is not None
    for inode, data in reversed(files.items()):
        content += data
        if inode == cursor_inode and offset.isdecimal() and len(offset) < 10 and int(offset) <= len(data):
            content = data[int(offset) :]
            skipped = False
        end = inode, len(data)
    # Leave an incomplete UTF-8 sequence at the end for the next request.
    text, used = codecs.utf_8_decode(content, "replace")
    return LogText(text, None if end is None else f"{end[0]}:{max(0, end[1] - len(content) + used)}", skipped)
