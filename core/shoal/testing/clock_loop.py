"""Runs a store's callbacks on whichever event loop is using the store, and its timers by a given clock."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Any, Self, TypeVar, TypeVarTuple

from shoal.base.clock import Clock
from shoal.testing.clock import FakeClock

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class _Timer:
    """A callback that is due at `due_ms` of the monotonic clock. It is in `timers` until it runs or is cancelled."""

    def __init__(self, timers: list[_Timer], due_ms: int, callback: Callable[[], object]) -> None:
        self._timers = timers
        self.due_ms = due_ms
        self.callback = callback
        timers.append(self)

    def cancel(self) -> None:
        if self in self._timers:
            self._timers.remove(self)


class _Outcome(asyncio.Future[Any]):
    """The future of a command that a callback has submitted, such as one that stores acks. No task awaits it.

    Its own callbacks go to `waiting`, because they would be lost if the event loop closed first.
    """

    def __init__(self, waiting: dict[Callable[[], object], _Outcome]) -> None:
        super().__init__()
        self._waiting = waiting

    def add_done_callback(self, fn: Callable[[Self], object], /, **_: object) -> None:
        self._waiting[partial(fn, self)] = self


class ClockLoop:
    """Implements `shoal.store.common.loop.Loop`.

    It keeps the callbacks itself, so those that one event loop leaves behind run on the next. `moved` is called when
    another event loop takes over.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._ready: deque[Callable[[], object]] = deque()
        self._timers: list[_Timer] = []
        self._waiting: dict[Callable[[], object], _Outcome] = {}
        self._host: asyncio.AbstractEventLoop | None = None
        """The event loop that used the store last, on which the callbacks run."""
        # The alarm is a real timer on that event loop, set for the earliest of `_timers`.
        self._alarm: asyncio.TimerHandle | None = None
        self._running = False
        self.moved: Callable[[], None] = lambda: None
        if isinstance(clock, FakeClock):
            clock.watch(self._run_soon)

    def time(self) -> float:
        return self._clock.monotonic_ms() / 1_000

    def call_soon(self, callback: Callable[[*Ts], object], /, *arguments: *Ts) -> None:
        self._ready.append(partial(callback, *arguments))
        self._scheduled()

    def call_later(self, delay_s: float, callback: Callable[[], object], /) -> _Timer:
        timer = _Timer(self._timers, self._clock.monotonic_ms() + round(delay_s * 1_000), callback)
        self._scheduled()
        return timer

    def create_future(self) -> asyncio.Future[Any]:
        self.follow()
        # `_running` is true inside `_run_due`, so the caller is then one of the callbacks and not a task.
        return _Outcome(self._waiting) if self._running else asyncio.get_running_loop().create_future()

    def create_task(self, work: Coroutine[Any, Any, T], /) -> asyncio.Task[T]:
        return asyncio.create_task(work)

    def follow(self) -> None:
        """Move to the running event loop, if there is one."""
        try:
            running = asyncio.get_running_loop()
        except RuntimeError:
            return
        if running is not self._host:
            self._host = running
            self.moved()
            self._run_soon()

    def catch_up(self) -> None:
        """Run everything that is due, but only if that includes a timer.

        Otherwise the queued commands stay queued, so that concurrent writers in a test can still conflict.
        """
        now_ms = self._clock.monotonic_ms()
        if any(timer.due_ms <= now_ms for timer in self._timers):
            self._run_due()

    def _run_due(self) -> None:
        """Run the callbacks and timers that are due, including those that they schedule."""
        if self._running:
            return
        self.follow()
        self._running = True
        now_ms = self._clock.monotonic_ms()
        try:
            while (callback := self._take(now_ms)) is not None:
                callback()
        finally:
            self._running = False
            self._set_alarm()

    def _take(self, now_ms: int) -> Callable[[], object] | None:
        if self._ready:
            return self._ready.popleft()
        for callback, outcome in self._waiting.items():
            if outcome.done():
                del self._waiting[callback]
                return callback
        timer = min(self._timers, key=attrgetter("due_ms"), default=None)
        if timer is None or timer.due_ms > now_ms:
            return None
        timer.cancel()
        return timer.callback

    def _scheduled(self) -> None:
        if not self._running:
            self.follow()
            self._run_soon()

    def _run_soon(self) -> None:
        """Have the event loop call `_run_due`. Any thread may call this, since any thread may advance the clock."""
        if (host := self._host) is not None:
            with suppress(RuntimeError):  # The event loop is closed, so the next one does the work.
                host.call_soon_threadsafe(self._run_on, host)

    def _run_on(self, host: asyncio.AbstractEventLoop) -> None:
        if host is self._host:
            self._run_due()

    def _set_alarm(self) -> None:
        """Wait for the next timer in real time, unless the clock reports when it advances."""
        if self._alarm is not None:
            self._alarm.cancel()
        if self._timers and self._host is not None and not isinstance(self._clock, FakeClock):
            delay_ms = min(timer.due_ms for timer in self._timers) - self._clock.monotonic_ms()
            self._alarm = self._host.call_later(delay_ms / 1_000, self._run_on, self._host)
