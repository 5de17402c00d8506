"""Helpers to start and stop tasks, and to complete a future that may already be cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


def resolve(future: asyncio.Future[Any], outcome: object) -> None:
    """Set a future's result, unless the future is already done or cancelled."""
    if not future.done():
        future.set_result(outcome)


def fail(future: asyncio.Future[Any], error: BaseException) -> None:
    """Set a future's exception, unless the future is done. An unretrieved exception is not logged."""
    if not future.done():
        future.set_exception(error)
        future.exception()


async def uninterrupted(work: Coroutine[Any, Any, T]) -> T:
    """Await `work`, shielded from cancellation. If the caller is cancelled, raise only after `work` has finished."""
    task = asyncio.ensure_future(work)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait({task})
        raise


async def cancel_and_wait(*tasks: asyncio.Future[Any]) -> None:
    """Cancel the tasks, and wait until they have ended. Their results and errors are discarded."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


_detached: set[asyncio.Task[None]] = set()


def run_detached(work: Callable[[], Coroutine[Any, Any, None]]) -> asyncio.Task[None]:
    """Run `work` in a task that needs no owner. If it fails, asyncio logs the error."""
    task = asyncio.create_task(work())
    _detached.add(task)
    task.add_done_callback(_detached.discard)
    return task


class BackgroundTasks:
    """Tasks that nobody awaits. If one of them fails, `on_error` is called with its error."""

    def __init__(self, on_error: Callable[[BaseException], None]) -> None:
        self._on_error = on_error
        self._running: set[asyncio.Task[None]] = set()

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in a new task."""
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._on_done)

    def cancel(self) -> None:
        """Cancel the tasks without waiting for them."""
        for task in self._running:
            task.cancel()

    async def close(self) -> None:
        """Cancel the tasks, and wait until they have ended."""
        await cancel_and_wait(*self._running)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_error(error)
