"""Tracks the pull and push calls that a subscription's consumers have in progress, and lets them wait for events."""

from __future__ import annotations

import asyncio

from shoal.base.futures import resolve


class OpenCall:
    """A consumer's request for events (pull or push) that is in progress.

    `left` is true once the consumer has left the subscription or was removed from it. `timed_out` is true if the
    consumer was removed for inactivity.
    """

    __slots__ = ("busy_streams", "consumer", "left", "timed_out", "woken")

    def __init__(self, consumer: str) -> None:
        self.consumer = consumer
        self.busy_streams: frozenset[str] = frozenset()
        """The streams whose events the consumer wants left for a later call."""
        self.left = False
        self.timed_out = False
        self.woken: asyncio.Future[None] | None = None

    def wake(self) -> None:
        """Wake this pull or push call if it is waiting for events."""
        if self.woken is not None:
            resolve(self.woken, None)


class OpenCalls:
    """The pull and push calls in progress. Each consumer has at most one."""

    def __init__(self) -> None:
        self._open: dict[str, OpenCall] = {}

    @property
    def waiting(self) -> list[OpenCall]:
        """The pull and push calls that are waiting for events."""
        return [call for call in self._open.values() if call.woken is not None]

    def begin(self, consumer: str) -> OpenCall:
        """Register and return a new pull or push call for `consumer`."""
        call = self._open[consumer] = OpenCall(consumer)
        return call

    def end(self, consumer: str, *, timed_out: bool = False) -> None:
        """End the consumer's pull or push call, and wake that call if it is waiting for events."""
        call = self._open.pop(consumer, None)
        if call is not None:
            call.left = True
            call.timed_out = timed_out
            call.wake()

    async def wait(self, call: OpenCall, delay_s: float | None) -> bool:
        """Suspend a pull or push call until its `wake` method is called. Returns False if `delay_s` passes first."""
        call.woken = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(delay_s):
                await call.woken
        except TimeoutError:
            return False
        finally:
            call.woken = None
        return True
