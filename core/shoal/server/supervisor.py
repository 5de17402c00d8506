"""Restarts the background tasks of shoald when they fail.

Tasks are meant to run until `close` cancels them, so any earlier exit counts as a failure. The failure is a finding,
and goes to telemetry. The task restarts after a delay that doubles with each failure. A long run without a
failure resets the delay and ends the finding.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final, Self

from shoal import telemetry
from shoal.base.backoff import backoff
from shoal.base.clock import Clock, SystemClock
from shoal.base.futures import fail
from shoal.base.jobs import Failures
from shoal.errors import AlreadyExists, InternalError, ShuttingDown

_log: Final = logging.getLogger("shoal.supervisor")

_FIRST_DELAY_MS: Final = 100
_MAX_DELAY_MS: Final = 30_000
_HEALTHY_MS: Final = 60_000
"""A task that ran this long before it failed counts as healthy, so its restart backoff is reset."""


class Supervisor:
    """Runs and restarts background tasks. Create it in a running event loop, and use `async with` or `close`.

    The future `failed` completes only if the supervisor itself fails, so that the process can end.
    """

    def __init__(
        self,
        failures: Failures,
        *,
        clock: Clock | None = None,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        grace_ms: int = 5000,
    ) -> None:
        self._clock: Clock = SystemClock() if clock is None else clock
        self._failures = failures
        self._sleep = sleep
        self._grace_ms = grace_ms
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._closing = False
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def start(self, name: str, run: Callable[[], Awaitable[None]]) -> None:
        """Run `run()` as task `name`, and restart it when it ends. Raises AlreadyExists, ShuttingDown."""
        if self._closing:
            raise ShuttingDown(f"task {name!r} cannot be started: the node is shutting down")
        if name in self._tasks:
            raise AlreadyExists(f"a task named {name!r} is already running: use another name")
        task = asyncio.create_task(self._supervise(name, run), name=f"shoal {name}")
        self._tasks[name] = task
        task.add_done_callback(self._on_task_done)

    async def close(self) -> None:
        """Cancel all tasks and wait for them. A task that does not end within `grace_ms` is logged and abandoned."""
        self._closing = True
        tasks = [task for task in self._tasks.values() if not task.done()]
        for task in tasks:
            task.cancel()
        if tasks:
            _, stuck = await asyncio.wait(tasks, timeout=self._grace_ms / 1000)
            for task in stuck:
                _log.error("%s was cancelled, but did not end within %d ms", task.get_name(), self._grace_ms)
        if not self.failed.done():
            self.failed.cancel()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_exc: object) -> None:
        await self.close()

    async def _supervise(self, name: str, run: Callable[[], Awaitable[None]]) -> None:
        attempt = 0
        job = f"the task {name!r}"
        while True:
            begin_ms = self._clock.monotonic_ms()
            healthy = asyncio.get_running_loop().call_later(_HEALTHY_MS / 1000, self._failures.clear, job)
            try:
                error = await self._run_once(run)
            finally:
                healthy.cancel()
            if self._is_stopping():
                _log.warning("task %r failed while it was being stopped", name, exc_info=error)
                return
            ran_ms = self._clock.monotonic_ms() - begin_ms
            attempt = 1 if ran_ms >= _HEALTHY_MS else attempt + 1
            delay_ms = backoff(attempt, _FIRST_DELAY_MS, _MAX_DELAY_MS)
            _log.warning("task %r failed, restart %d in %d ms", name, attempt, delay_ms)
            self._failures.report(job, error)
            metadata = {"task": name, "reason": repr(error)}
            telemetry.emit(telemetry.TASK_RESTARTED, {"delay_ms": delay_ms, "attempt": attempt}, metadata)
            await self._sleep(delay_ms / 1000)

    async def _run_once(self, run: Callable[[], Awaitable[None]]) -> Exception:
        """Run the task until it ends, and return an exception that says why it ended."""
        try:
            await run()
        except asyncio.CancelledError as error:
            if self._is_stopping():
                raise
            cause = InternalError("the task awaited a future or another task that was cancelled")
            cause.__cause__ = error
            return cause
        except Exception as error:  # noqa: BLE001 - the caller reports the error and restarts the task
            return error
        return InternalError("the task returned, but it should run until it is cancelled")

    def _is_stopping(self) -> bool:
        """Return whether the supervising task is being cancelled, by `close` or by the event loop's shutdown."""
        task = asyncio.current_task()
        return self._closing or (task is not None and task.cancelling() > 0)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Stop shoald if a task's restart loop has crashed, because nothing would restart that task any more."""
        error = None if task.cancelled() else task.exception()
        name = task.get_name()
        if error is None:
            return
        _log.error("task %r cannot be restarted, so shoald stops: %s", name, error, exc_info=error)
        telemetry.emit(telemetry.TASK_FAILED, {"attempt": 1}, {"task": name, "reason": repr(error)})
        if not self.failed.done():
            reason = InternalError(f"task {name!r} failed: {error!r}")
            reason.__cause__ = error
            fail(self.failed, reason)
