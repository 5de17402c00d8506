"""Gives a board without a hardware clock a plausible time at boot."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from shoal.system.durable import write_durably

SAVE_EVERY_S: Final = 3600


def starting_time(now_s: float, built_s: int, file: Path) -> int | None:
    """The time to set the clock to, or None if it is plausible. Raises OSError.

    A plausible clock is trusted even if the saved time is later, because the saved time may be wrong.
    """
    if now_s >= built_s:
        return None
    saved = file.read_bytes() if file.exists() else b""
    return max(built_s, int(saved) if saved.isdigit() and len(saved) <= 10 else 0)


def save_time(now_s: float, file: Path) -> None:
    """Keep the time for the next start. Raises OSError."""
    write_durably(file, b"%d" % now_s)
