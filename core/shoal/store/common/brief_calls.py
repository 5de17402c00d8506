"""Marks the calls that their caller repeats by itself, so that a remote store does not wait out an outage for them.

A consumer must learn of an outage at once, to report it and to notice that it was stopped.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final, TypeVar

T = TypeVar("T")

BRIEF: Final = ContextVar("brief", default=False)


async def briefly(call: Callable[[], Awaitable[T]]) -> T:
    """Make a call that gives up after a few failed attempts, even if its time limit would allow more."""
    token = BRIEF.set(True)
    try:
        return await call()
    finally:
        BRIEF.reset(token)
