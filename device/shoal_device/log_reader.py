"""Reads a service's log from a client's cursor, while init writes and rotates it."""

from __future__ import annotations

import codecs
import os
from contextlib import suppress

from shoal.firmware.device import LogText
from shoal_device.paths import BoardPaths


def read_log(paths: BoardPaths, service: str, cursor: str | None) -> LogText:
    """The output after `cursor`, which names an inode and an offset because rotation changes neither. Blocks."""
    files: dict[str, bytes] = {}
    # The current file is read first: if it is rotated meanwhile, it is seen twice instead of never.
    for path in reversed(paths.logs(service)):
        with suppress(FileNotFoundError), path.open("rb") as file:
            files[str(os.fstat(file.fileno()).st_ino)] = file.read()
    inode, _, offset = (cursor or "").partition(":")
    content, end, skipped = b"", None, cursor is not None
    for number, data in reversed(files.items()):
        content += data
        if number == inode and offset.isdecimal() and len(offset) < 10 and int(offset) <= len(data):
            content, skipped = data[int(offset) :], False
        end = number, len(data)
    # This leaves an incomplete character for the next request.
    text, used = codecs.utf_8_decode(content, "replace")
    return LogText(text, None if end is None else f"{end[0]}:{max(0, end[1] - len(content) + used)}", skipped)
