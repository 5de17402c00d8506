"""Runs what reacts to the shop's events: the projection and the mails."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import shoal

from . import mails
from .projection import Projection


@asynccontextmanager
async def running(store: shoal.Store, directory: Path) -> AsyncIterator[Projection]:
    """Keep `orders.db` and `mails` in `directory` up to date during the block.

    If that fails, the block is cancelled. Errors arrive in an ExceptionGroup, so catch them with `except*`.
    """
    outbox = directory / "mails"
    await asyncio.to_thread(outbox.mkdir, parents=True, exist_ok=True)
    projection = await asyncio.to_thread(Projection, directory / "orders.db")
    async with mails.subscribe(store) as consumer, asyncio.TaskGroup() as tasks:
        tasks.create_task(consumer.run(partial(mails.send, outbox)))
        following = tasks.create_task(projection.follow(store))
        yield projection
        consumer.stop()  # This lets the current mail finish, so that an ordinary stop repeats none.
        following.cancel()
