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
        return [call for call in self._open.values() if call.woken is not None]

    def begin(self, consumer: str) -> OpenCall:
        """Start a call of a consumer."""
        call = self._open[consumer] = OpenCall(consumer)
        return call

    def end(self, consumer: str, *, silent: bool = False) -> None:
        """End the consumer's call, also if the consumer is gone and the call is still waiting."""
        call = self._open.pop(consumer, None)
        if call is not None:
            call.left, call.silent = True, silent
            call.wake()

    async def wait(self, call: OpenCall, delay_s: float | None) -> bool:
        """Wait until the call is woken. Returns false when the time is over."""
        call.woken = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(delay_s):
                await call.woken
        except TimeoutError:
            return False
        finally:
            call.woken = None
        return True

    def wake(self, may: Callable[[str], bool]) -> None:
        """Wake the waiting calls of those consumers for which `may` is true."""
        for call in self.waiting:
            if may(call.consumer):
                call.wake()
