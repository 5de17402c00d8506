"""Completes futures whose waiter may have been cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


def resolve(future: asyncio.Future[Any], outcome: object) -> None:
    """Set a future's result, unless the future is already done or cancelled."""
    if not future.done():
        future.set_result(outcome)


def fail(future: asyncio.Future[Any], error: BaseException) -> None:
    """Set a future's exception, unless the future is done. An unretrieved exception is not logged."""
    if not future.done():
        future.set_exception(error)
        future.exception()


async def uninterrupted(work: Coroutine[Any, Any, None]) -> None:
    """Await `work`, shielded from cancellation. If the caller is cancelled, raise only after `work` has finished."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait({task})
        raise
