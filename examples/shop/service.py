"""Runs what reacts to the shop's events: the projection and the mails."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import shoal
from shoal.errors import Timeout

from . import mails
from .projection import Tables, tables_at


@asynccontextmanager
async def running(
    store: shoal.Store, directory: Path, *, discard_tables: bool = False
) -> AsyncIterator[Tables]:
    """Keep `orders.db` and `mails` in `directory` up to date during the block. Several processes may share them.

    If that fails, the block is cancelled. Errors arrive in an ExceptionGroup, so catch them with `except*`.
    """
    outbox = directory / "mails"
    await asyncio.to_thread(outbox.mkdir, parents=True, exist_ok=True)
    tables = tables_at(directory / "orders.db")
    # A fault shows here, before anything has started. A long rebuild is left to the follower.
    with suppress(Timeout):
        await store.project(tables, discard_tables=discard_tables)
    async with mails.subscribe(store) as consumer, asyncio.TaskGroup() as tasks:
        following = tasks.create_task(store.follow(tables))
        # This waits for such a rebuild. Meanwhile the follower shows the node its progress.
        await store.project(tables, timeout_ms=None)
        tasks.create_task(consumer.run(partial(mails.send, outbox)))
        yield tables
        consumer.stop()  # This lets the current mail finish, so that an ordinary stop repeats none.
        following.cancel()
