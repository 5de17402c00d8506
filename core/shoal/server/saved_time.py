"""Saves the time that this board was told, so that a restart of `shoald` does not lose it.

It is saved as an offset to the monotonic clock, which runs on until the machine itself restarts.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Final

import msgspec

from shoal.model.time.shared_time import KnownTime
from shoal.system.durable import write_durably

TIME_FILE: Final = "time.json"
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")

_log: Final = logging.getLogger("shoal.clock")


class _Kept(msgspec.Struct, frozen=True):
    """`boot` is the kernel's id of the machine's last start: after another one the offset is wrong."""

    boot: str
    known: KnownTime


def boot_id() -> str:
    """The kernel's id of the machine's last start; empty if the system has none. Blocks."""
    try:
        return _BOOT_ID.read_text("ascii").strip()
    except (OSError, ValueError):
        return ""


def read_time(data_dir: Path, boot: str) -> KnownTime | None:
    """The saved time; None if there is none, or if the machine was restarted since. Blocks."""
    path = data_dir / TIME_FILE
    try:
        kept = msgspec.json.decode(path.read_bytes(), type=_Kept)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError, UnicodeError) as error:
        _log.warning("%s cannot be read and is ignored: %s", path, error)
        return None
    return kept.known if boot and kept.boot == boot else None


def keep_time(data_dir: Path, boot: str, known: KnownTime) -> None:
    """Save the time. A failure is only logged, because somebody can set the time again. Blocks."""
    try:
        write_durably(data_dir / TIME_FILE, msgspec.json.encode(_Kept(boot, known)) + b"\n")
    except OSError as error:
        _log.warning(
            "the time cannot be saved and may have to be set again after a restart of shoald: %s", error
        )
