"""The open calls of a subscription's consumers, and how they wait."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class OpenCall:
    """An open pull or push.

    `left` says that the consumer is gone. It has left, or (`silent`) it has settled nothing for too long.
    """

    __slots__ = ("consumer", "left", "silent", "woken")

    def __init__(self, consumer: str) -> None:
        self.consumer = consumer
        self.left = False
        self.silent = False
        self.woken: asyncio.Future[None] | None = None

    def wake(self) -> None:
        """Continue the call if it is waiting."""
        if self.woken is not None and not self.woken.done():
            self.woken.set_result(None)


class OpenCalls:
    """The open calls, at most one for each consumer."""

    def __init__(self) -> None:
        self._open: dict[str, OpenCall] = {}

    @property
    def waiting(self) -> list[OpenCall]:
        """The calls that are waiting."""
        return [visit for visit in self._open.values() if visit.woken is not None]

    def begin(self, consumer: str) -> OpenCall:
        """Start a call of a consumer."""
        visit = self._open[consumer] = OpenCall(consumer)
        return visit

    def end(self, consumer: str, *, silent: bool = False) -> None:
        """End the consumer's call, also if the consumer is gone and the call is still waiting."""
        visit = self._open.pop(consumer, None)
        if visit is not None:
            visit.left, visit.silent = True, silent
            visit.wake()

    async def wait(self, visit: OpenCall, delay_s: float | None) -> bool:
        """Wait until the call is woken. Returns false when the time is over."""
        visit.woken = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(delay_s):
                await visit.woken
        except TimeoutError:
            return False
        finally:
            visit.woken = None
        return True

    def wake(self, may: Callable[[str], bool]) -> None:
        """Wake the waiting calls of those consumers for which `may` is true."""
        for visit in self.waiting:
            if may(visit.consumer):
                visit.wake()
