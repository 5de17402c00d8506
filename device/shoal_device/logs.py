"""The output of a board's services. Each has two files in memory; when the second is full, it replaces the first."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from shoal_device.paths import BoardPaths

LOG_BYTES: Final = 128 * 1024


def append_log(paths: BoardPaths, service: str, output: bytes) -> None:
    """Add to a service's log. Output for which there is no memory is dropped: logging must not stop the board."""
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
