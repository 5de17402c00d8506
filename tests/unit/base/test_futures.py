"""Helpers that complete a future."""

from __future__ import annotations

import asyncio
import gc

import pytest

from shoal.base.futures import fail, resolve
from shoal.errors import NoLeader


async def test_an_error_that_nobody_awaits_is_not_logged() -> None:
    loop, complaints = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _loop, context: complaints.append(context["message"]))
    future = loop.create_future()
    fail(future, NoLeader("it leads no more"))
    del future
    gc.collect()
    assert complaints == []


async def test_a_waiter_gets_the_error_and_later_results_are_ignored() -> None:
    future = asyncio.get_running_loop().create_future()
    fail(future, NoLeader("it leads no more"))
    with pytest.raises(NoLeader):
        await future
    for late in (lambda: fail(future, NoLeader()), lambda: resolve(future, 1)):
        late()
    with pytest.raises(NoLeader, match="it leads no more"):
        await future
