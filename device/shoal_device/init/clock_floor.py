"""Gives a board without a hardware clock a plausible time at boot."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from shoal.system.durable import write_durably

SAVE_EVERY_S: Final = 3600


def starting_time(now_s: float, built_s: int, file: Path) -> int | None:
    """Return the time to set the clock to at boot, or None to leave it unchanged. Raises OSError.

    `built_s` is the firmware's build time. A clock that has reached `built_s` is trusted and left unchanged. Otherwise
    the result is the later of `built_s` and the time saved in `file`.
    """
    if now_s >= built_s:
        return None
    saved = file.read_bytes() if file.exists() else b""
    return max(built_s, int(saved) if saved.isdigit() and len(saved) <= 10 else 0)


def save_time(now_s: float, file: Path) -> None:
    """Save the current time for the next boot. Raises OSError."""
    write_durably(file, b"%d" % now_s)
