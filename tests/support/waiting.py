"""Waiting for a condition that can only be polled."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

TIMEOUT_S = 20


async def until(condition: Callable[[], object], *, poll_s: float = 0) -> None:
    """Run the event loop until `condition` is true. By default, it is checked in every iteration of the loop."""
    async with asyncio.timeout(TIMEOUT_S):
        while not condition():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(poll_s)
