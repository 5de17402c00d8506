"""Helpers for futures and tasks."""

from __future__ import annotations

import asyncio
import gc

import pytest

from shoal.base.futures import BackgroundTasks, fail, resolve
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


async def test_background_tasks_report_errors_but_not_their_cancellation() -> None:
    errors: asyncio.Queue[BaseException] = asyncio.Queue()
    tasks, error, cleaned_up = BackgroundTasks(errors.put_nowait), NoLeader(), asyncio.Event()

    async def failing() -> None:
        raise error

    async def endless() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            cleaned_up.set()

    tasks.start(endless())
    tasks.start(failing())
    assert await asyncio.wait_for(errors.get(), 10) is error
    await tasks.close()
    assert cleaned_up.is_set()
    assert errors.empty()
