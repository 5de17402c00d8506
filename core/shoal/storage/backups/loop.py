"""The loop of rounds, which a node and `shoal backup DIR --every` share."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from shoal.errors import ShoalError
from shoal.storage.backups.keeper import Keeper

RETRY_S: Final = 60.0
LAST_ROUND_S: Final = 5.0
"""Docker kills a process 10 seconds after it has asked it to stop, and a card after 15."""


async def keep_up(
    keeper: Keeper,
    every_s: float,
    *,
    stored: Callable[[], Awaitable[None]],
    ended: Callable[[Exception | None, int], Awaitable[None]],
    pause: Callable[[float], Awaitable[None]] = asyncio.sleep,
) -> None:
    """Make rounds until cancelled, or a single one if `every_s` is 0.

    `stored` is called whenever the directory is up to date. `ended` gets each round's error and the number of failures
    in a row, and may end the loop by raising.
    """
    loop = asyncio.get_running_loop()
    failures = 0
    while True:
        began_s = loop.time()
        keeper.added = []
        try:
            await keeper.add()
            await stored()
            await keeper.tidy()
        except Exception as error:  # noqa: BLE001 - `ended` reports it
            failures += 1
            await ended(error, failures)
        else:
            failures = 0
            await ended(None, failures)
        if not every_s:
            return
        # Even a round that has taken the whole interval is followed by a pause. After a failure, the pause is instead 2
        # seconds for each failure in a row.
        pause_s = max(every_s / 10, began_s + every_s - loop.time())
        await pause(min(every_s, RETRY_S, 2 * failures) if failures else pause_s)


async def last_round(keeper: Keeper) -> bool:
    """Add the latest changes after `keep_up` was cancelled, and return whether that has succeeded in time."""
    keeper.added = []
    keeper.rereads = False
    try:
        await asyncio.wait_for(keeper.add(), LAST_ROUND_S)
    except (ShoalError, OSError) as error:
        reason = str(error) or f"it took more than {LAST_ROUND_S:g} seconds"
        keeper.warn(f"the backups may lack the latest changes, because the last round failed: {reason}")
        return False
    return True
