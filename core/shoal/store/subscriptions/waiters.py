"""Wakes the calls that wait for a subscription to make progress."""

# `subscriptions.wait_for(name, position)` joins `Waiters`, and then loops: it checks whether the subscription has
# settled its events up to the position, and otherwise sleeps in `Waiter.wait` until `Waiters.wake` is called.

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from shoal.model.machine.subscriptions import SubscriptionState
from shoal.store.pipeline.context import StoreContext
from shoal.store.subscriptions.lag import Lag


class Waiter:
    """One call that waits for a subscription. It waits for at most `timeout_ms` in total."""

    def __init__(self, timeout_ms: int) -> None:
        self.changed = asyncio.Event()
        # `Waiters.wake` sets this flag. The call clears it before it queries the parked events, and sets it again if
        # one of them is being replayed.
        self.check_parked = True
        """Whether the subscription may have parked an event that the call waits for."""
        self._loop = asyncio.get_running_loop()
        self._deadline_s = self._loop.time() + timeout_ms / 1_000
        self._lag: Lag | None = None
        """The count of a stream's unsettled events, if the call waits for a single stream."""

    def lag_of_stream(
        self, context: StoreContext, state: SubscriptionState, stream_id: str, settled_through: int
    ) -> Lag:
        """Return this call's own count of one stream's lag. `settled_through` is that of the whole subscription."""
        # A reset or a new selector needs a new `Lag`.
        if self._lag is None or not self._lag.is_for(state):
            self._lag = Lag(context, state, stream_id)
        # All events up to `settled_through` are settled, and `state.settled` lists the later positions that are too.
        self._lag.advance(settled_through, state.settled)
        return self._lag

    @property
    def is_overdue(self) -> bool:
        """Whether the timeout has passed."""
        return self._loop.time() >= self._deadline_s

    async def wait(self) -> bool:
        """Wait until the subscription has changed since the previous wait. Returns False on timeout."""
        if self.is_overdue:
            return False
        try:
            async with asyncio.timeout_at(self._deadline_s):
                await self.changed.wait()
        except TimeoutError:
            return False
        self.changed.clear()
        return True


class Waiters:
    """The calls that wait for the subscriptions of one store."""

    def __init__(self) -> None:
        self._waiting: dict[str, set[Waiter]] = {}

    def has(self, name: str) -> bool:
        """Whether a call waits for this subscription."""
        return name in self._waiting

    @contextmanager
    def join(self, name: str, timeout_ms: int) -> Iterator[Waiter]:
        """Register a waiter for the duration of the block."""
        waiter = Waiter(timeout_ms)
        waiting = self._waiting.setdefault(name, set())
        waiting.add(waiter)
        try:
            yield waiter
        finally:
            waiting.remove(waiter)
            if not waiting:
                del self._waiting[name]

    def wake(self, name: str, *, parked: bool = False) -> None:
        """Wake the waiters of one subscription. `parked` says that it has parked events."""
        for waiter in self._waiting.get(name, ()):
            waiter.check_parked |= parked
            waiter.changed.set()

    def wake_all(self) -> None:
        """Wake the waiters of every subscription."""
        for name in self._waiting:
            self.wake(name)
