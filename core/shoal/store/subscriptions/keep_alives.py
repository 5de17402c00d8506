"""The requests that a subscription's consumers hold open to show that their processes are alive.

A consumer is lost when its last such request breaks. That proves an exit only if the consumer itself has closed the
connection. If a node has closed it, such as a follower that forwarded it and now restarts, the consumer is *in doubt*,
and has a moment to return.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final

DOUBT_S: Final = 2.0


class KeepAlives:
    """`open` counts the keep-alives of each consumer that has any. `lost` removes a consumer."""

    def __init__(self, lost: Callable[[str], None]) -> None:
        self.open: Counter[str] = Counter()
        self._lost = lost
        self._in_doubt: dict[str, asyncio.TimerHandle] = {}
        self._ended = asyncio.Event()

    async def hold(self, consumer: str, wait_ms: int, proves_exit: Callable[[], bool]) -> None:
        """Wait for `wait_ms` or until `end`. If the call is cancelled, `proves_exit` says what that means."""
        if timer := self._in_doubt.pop(consumer, None):
            timer.cancel()
        self.open[consumer] += 1
        is_broken = True
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1_000):
                    await self._ended.wait()
            is_broken = False
        finally:
            self.open[consumer] -= 1
            if not self.open[consumer]:
                del self.open[consumer]
            if is_broken:
                self.broke(consumer, proves_exit=proves_exit())

    def broke(self, consumer: str, *, proves_exit: bool) -> None:
        """Handle a request of `consumer` that was cancelled. That means nothing while it has a keep-alive open."""
        if consumer in self.open or self._ended.is_set():
            return
        if proves_exit:
            self._give_up(consumer)
        elif consumer not in self._in_doubt:
            self._in_doubt[consumer] = asyncio.get_running_loop().call_later(DOUBT_S, self._give_up, consumer)

    def end_doubts(self, newcomer: str) -> None:
        """Give up the consumers in doubt, because `newcomer` may be one of them after a restart, and must not wait."""
        for consumer in self._in_doubt.keys() - {newcomer}:
            self._give_up(consumer)

    def _give_up(self, consumer: str) -> None:
        if timer := self._in_doubt.pop(consumer, None):
            timer.cancel()
        if not self._ended.is_set():
            self._lost(consumer)

    def end(self) -> None:
        """End all keep-alives now, so that their consumers turn to the next leader."""
        self._ended.set()
