"""Restarts the background tasks of shoald when they fail.

A task that ends before `close` cancels it has failed. The failure is logged and reported to telemetry, and the task
restarts after a delay that doubles from `first_ms` to `most_ms`. A run of `healthy_ms` or more resets the delay. A
critical task is not restarted: its error is set on the future `failed`, and the process ends.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, Self

from shoal import telemetry
from shoal.base.backoff import backoff
from shoal.base.clock import Clock, SystemClock
from shoal.base.futures import fail
from shoal.errors import AlreadyExists, InternalError, ShoalError, ShuttingDown

_log: Final = logging.getLogger("shoal.supervisor")


class RestartBackoff(NamedTuple):
    """The delay before a restart."""

    first_ms: int = 100
    most_ms: int = 30_000
    healthy_ms: int = 60_000

    def delay_ms(self, attempt: int, jitter: float) -> float:
        """Return the delay before restart `attempt` (1 is the first). `jitter`, 0 to 1, shortens it by up to half."""
        return backoff(attempt, self.first_ms, self.most_ms, jitter)


class _Child(NamedTuple):
    name: str
    run: Callable[[], Awaitable[None]]
    critical: bool


class Supervisor:
    """Runs and restarts background tasks. Create it in a running event loop, and use `async with` or `close`.

    `jitter` returns a number from 0 to 1 that varies each delay, so that nodes do not restart tasks in step. The future
    `failed` completes only with the error of a critical task.
    """

    def __init__(
        self,
        *,
        backoff: RestartBackoff = RestartBackoff(),  # noqa: B008 - immutable
        jitter: Callable[[], float] = lambda: 0.0,
        clock: Clock | None = None,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        grace_ms: int = 5000,
    ) -> None:
        self._backoff = backoff
        self._jitter = jitter
        self._clock: Clock = SystemClock() if clock is None else clock
        self._sleep = sleep
        self._grace_ms = grace_ms
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._closing = False
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def start(self, name: str, run: Callable[[], Awaitable[None]], *, critical: bool = False) -> None:
        """Run `run()` as task `name`, and restart it when it ends. Raises AlreadyExists, ShuttingDown."""
        if self._closing:
            raise ShuttingDown(f"task {name!r} cannot be started: the node is shutting down")
        if name in self._tasks:
            raise AlreadyExists(f"a task named {name!r} is already running: use another name")
        keeper = asyncio.create_task(self._supervise(_Child(name, run, critical)), name=f"shoal {name}")
        self._tasks[name] = keeper
        keeper.add_done_callback(self._on_task_done)

    @property
    def names(self) -> list[str]:
        """The names of the tasks that run or wait for a restart."""
        return [name for name, keeper in self._tasks.items() if not keeper.done()]

    async def close(self) -> None:
        """Cancel all tasks and wait for them. A task that does not end within `grace_ms` is logged and abandoned."""
        self._closing = True
        keepers = [keeper for keeper in self._tasks.values() if not keeper.done()]
        for keeper in keepers:
            keeper.cancel()
        if keepers:
            _, left = await asyncio.wait(keepers, timeout=self._grace_ms / 1000)
            for keeper in left:
                _log.error(
                    "%s was cancelled, but did not end within %d ms", keeper.get_name(), self._grace_ms
                )
        if not self.failed.done():
            self.failed.cancel()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.close()

    async def _supervise(self, child: _Child) -> None:
        attempt = 0
        while True:
            begin_ms = self._clock.monotonic_ms()
            error = await self._run_once(child)
            if self._ending():
                _log.warning("task %r failed while it was being stopped", child.name, exc_info=error)
                return
            ran_ms = self._clock.monotonic_ms() - begin_ms
            attempt = 1 if ran_ms >= self._backoff.healthy_ms else attempt + 1
            if child.critical:
                self._fail(child.name, error)
                return
            delay_ms = self._backoff.delay_ms(attempt, self._jitter())
            _log.warning("task %r failed, restart %d in %d ms", child.name, attempt, delay_ms, exc_info=error)
            about = {"task": child.name, "reason": repr(error)}
            telemetry.emit(telemetry.TASK_RESTARTED, {"delay_ms": delay_ms, "attempt": attempt}, about)
            await self._sleep(delay_ms / 1000)

    async def _run_once(self, child: _Child) -> Exception:
        """Run the task until it ends, and return an exception that says why it ended."""
        try:
            await child.run()
        except asyncio.CancelledError as error:
            if self._ending():
                raise
            cause = InternalError("the task awaited a future or another task that was cancelled")
            cause.__cause__ = error
            return cause
        except Exception as error:  # noqa: BLE001 - reported, and the task restarted or the process ended
            return error
        return InternalError("the task returned, but it should run until it is cancelled")

    def _ending(self) -> bool:
        """Return whether the supervising task is being cancelled, by `close` or by the event loop's shutdown."""
        task = asyncio.current_task()
        return self._closing or (task is not None and task.cancelling() > 0)

    def _fail(self, name: str, error: Exception) -> None:
        _log.error("critical task %r failed, so shoald stops: %s", name, error, exc_info=error)
        telemetry.emit(telemetry.TASK_FAILED, {"attempt": 1}, {"task": name, "reason": repr(error)})
        if self.failed.done():
            return  # another critical task failed before
        reason = error if isinstance(error, ShoalError) else InternalError(f"task {name!r} failed: {error!r}")
        reason.__cause__ = error if reason is not error else error.__cause__
        fail(self.failed, reason)

    def _on_task_done(self, keeper: asyncio.Task[None]) -> None:
        """Treat an exception in the supervising code itself as the failure of a critical task."""
        error = None if keeper.cancelled() else keeper.exception()
        if isinstance(error, Exception):
            self._fail(keeper.get_name(), error)
