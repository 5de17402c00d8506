"""The logs of a board's services, on a RAM disk. Each service has a current file and one rotated file."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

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
