"""Lets the tasks that poll share their wake-ups, so that an idle node can sleep."""

from __future__ import annotations

import asyncio


def pause_in_step(now_s: float, interval_s: float) -> float:
    """Return the pause nearest to `interval_s` that ends on a whole second. A shorter interval is left as it is."""
    return interval_s if interval_s < 1 else round(now_s + interval_s) - now_s


async def sleep_in_step(interval_s: float) -> None:
    """Sleep for about `interval_s`, and wake together with the other callers."""
    await asyncio.sleep(pause_in_step(asyncio.get_running_loop().time(), interval_s))
