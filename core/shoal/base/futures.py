"""Completes futures whose waiter may have been cancelled."""

from __future__ import annotations

import asyncio
from typing import Any


def resolve(future: asyncio.Future[Any], outcome: object) -> None:
    """Give a future its result, unless nobody waits for it any more."""
    if not future.done():
        future.set_result(outcome)


def fail(future: asyncio.Future[Any], error: BaseException) -> None:
    """Give a future an error, unless it has an outcome already.

    Whoever awaits it gets the error. Where nobody does any more, that is no reason for asyncio to complain in the log
    that an exception was never retrieved.
    """
    if not future.done():
        future.set_exception(error)
        future.exception()
