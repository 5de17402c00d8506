"""Gives a board without a hardware clock a plausible time at boot."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from shoal.system.durable import write_durably

SAVE_EVERY_S: Final = 3600


def starting_time(now_s: float, built_s: int, file: Path) -> int | None:
    """Return the time to set at boot: the later of `built_s` and the time saved in `file`. Raises OSError.

    Returns None if the clock is already at or past `built_s`, the firmware's build time. Such a clock is trusted more
    than the saved time.
    """
    if now_s >= built_s:
        return None
    saved = file.read_bytes() if file.exists() else b""
    return max(built_s, int(saved) if saved.isdigit() and len(saved) <= 10 else 0)


def save_time(now_s: float, file: Path) -> None:
    """Save the current time for the next boot. Raises OSError."""
    write_durably(file, b"%d" % now_s)
