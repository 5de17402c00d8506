"""Completes futures whose waiter may have been cancelled."""

from __future__ import annotations

import asyncio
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
