"""Makes the calls for many streams together, so that they share round trips and syncs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable
from itertools import islice
from typing import Final, TypeVar

CALLS_AT_ONCE: Final = 32

T = TypeVar("T")


async def together(calls: Iterable[Awaitable[T]]) -> list[T]:
    """Await the calls in groups, and return their results. The first error is raised once its group has ended."""
    waiting = iter(calls)
    results: list[T] = []
    while group := [*map(asyncio.ensure_future, islice(waiting, CALLS_AT_ONCE))]:
        await asyncio.gather(*group, return_exceptions=True)
        results += [each.result() for each in group]
    return results
