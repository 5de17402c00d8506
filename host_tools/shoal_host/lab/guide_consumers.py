"""Consumers as the guide writes them, which catch no error. None may end, and none may miss an event.

Each kind has its own subscription, and runs as two copies with separate clients, of which one is on standby.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import shoal.sync
from shoal.base.futures import cancel_and_wait
from shoal.client import connect
from shoal.types import Delivered
from shoal_host.lab.cluster import LabNode

KINDS: Final = ("loop", "run", "pool", "blocking")
PATIENCE_S: Final = 90.0
"""How long a consumer may make no progress at the end. This outlasts a lease and the timeout of a consumer."""
_COPIES: Final = 2
_WORK_S: Final = 0.001
_WORKERS: Final = 4
_POLL_S: Final = 0.2


class GuideConsumers:
    """The consumers of `store`. `ended` is told about each one that ends."""

    def __init__(self, nodes: Sequence[LabNode], store: str, ended: Callable[[str], None]) -> None:
        self._urls = [node.url for node in nodes]
        self._access: dict[str, Any] = {"store": store, "token": nodes[0].token}
        self._ended = ended
        self._handled: dict[str, set[int]] = {kind: set() for kind in KINDS}
        self._tasks: dict[str, list[asyncio.Task[None]]] = {kind: [] for kind in KINDS}

    @asynccontextmanager
    async def running(self, log: Path) -> AsyncIterator[None]:
        """Run all consumers during the block, and write what the client logs into the file `log`."""
        handler = await asyncio.to_thread(logging.FileHandler, log, encoding="utf-8")
        handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
        logging.getLogger("shoal").addHandler(handler)
        programs: dict[str, Callable[[str], Coroutine[Any, Any, None]]] = {
            "loop": self._loop,
            "run": self._run,
            "pool": partial(self._run, pool_size=_WORKERS),
            "blocking": self._on_thread,
        }
        for kind in KINDS * _COPIES:
            self._tasks[kind].append(task := asyncio.create_task(programs[kind](kind), name=kind))
            task.add_done_callback(self._report)
        try:
            yield
        finally:
            tasks = [task for copies in self._tasks.values() for task in copies]
            for task in tasks:
                task.remove_done_callback(self._report)
            await cancel_and_wait(*tasks)
            logging.getLogger("shoal").removeHandler(handler)
            handler.close()

    def _report(self, task: asyncio.Task[None]) -> None:
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        self._ended(f"a consumer of the kind {task.get_name()!r} ended with {error!r}")

    async def missed(self, positions: Collection[int]) -> list[str]:
        """Wait until each kind has handled the events at `positions`, and return a message for each that does not."""
        found = await asyncio.gather(*(self._missed(kind, set(positions)) for kind in KINDS))
        return [
            f"the consumers of the kind {kind!r} missed {len(left):,} events, the first at position {min(left)}"
            for kind, left in zip(KINDS, found, strict=True)
            if left
        ]

    async def _missed(self, kind: str, left: set[int]) -> set[int]:
        progress_s = time.monotonic()
        while left and time.monotonic() - progress_s < PATIENCE_S:
            if handled := left & self._handled[kind]:
                left = left - handled
                progress_s = time.monotonic()
            elif all(task.done() for task in self._tasks[kind]):
                break
            else:
                await asyncio.sleep(_POLL_S)
        return left

    async def _handle(self, name: str, event: Delivered) -> None:
        await asyncio.sleep(_WORK_S)
        self._handled[name].add(event.position)

    async def _loop(self, name: str) -> None:
        async with (
            connect(*self._urls, **self._access) as store,
            store.subscriptions.subscribe("all", None, name) as consumer,
        ):
            async for event in consumer:
                await self._handle(name, event)
                await consumer.ack(event)

    async def _run(self, name: str, **options: Any) -> None:
        async with (
            connect(*self._urls, **self._access) as store,
            store.subscriptions.subscribe("all", None, name, **options) as consumer,
        ):
            await consumer.run(partial(self._handle, name))

    async def _on_thread(self, name: str) -> None:
        store = await asyncio.to_thread(shoal.sync.connect, *self._urls, **self._access)
        try:
            await asyncio.to_thread(self._blocking, store, name)
        finally:  # A thread cannot be cancelled, but its calls fail once the store is closed.
            await asyncio.to_thread(store.close)

    def _blocking(self, store: shoal.sync.Store, name: str) -> None:
        with store.subscriptions.subscribe("all", None, name, ordered=False) as consumer:
            for event in consumer:
                time.sleep(_WORK_S)
                self._handled[name].add(event.position)
                consumer.ack(event)
