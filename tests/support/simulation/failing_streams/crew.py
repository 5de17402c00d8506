"""Runs a node and its consumers, and crashes or restarts that node."""

from __future__ import annotations

import asyncio
import random
import shutil
from pathlib import Path

from shoal.base.futures import cancel_and_wait
from shoal.node.node import Node
from shoal.storage.dependencies import Dependencies
from shoal.store.local import LocalStore
from tests.support.fixtures.nodes import image, small
from tests.support.simulation.failing_streams.consumer import Consumer
from tests.support.simulation.failing_streams.ledger import Ledger
from tests.support.simulation.failing_streams.plan import ACK_TIMEOUT_MS, CONSUMER_TIMEOUT_MS, LAZY_MS


class Crew:
    """A node, which must be opened first, and the consumers that work between `start` and `stop`."""

    def __init__(
        self, directory: Path, dependencies: Dependencies, ledger: Ledger, rng: random.Random
    ) -> None:
        self._config = small(directory / "data", commit_rows=rng.choice((20, 100_000)))
        self._copy = directory / "image"
        self._dependencies = dependencies
        self._ledger = ledger
        self._rng = rng
        self._tasks: dict[Consumer, asyncio.Task[None]] = {}

    @property
    def store(self) -> LocalStore:
        """The store of the node that runs now."""
        return self._node.store("main")

    async def open(self) -> None:
        """Start the node."""
        self._node = await Node.open(self._config, dependencies=self._dependencies)

    async def close(self) -> None:
        """Kill the consumers, and close the node in an orderly way."""
        for consumer, task in self._tasks.items():
            await cancel_and_wait(task)
            consumer.give_up(may_fail=True)
        self._tasks = {}
        await self._node.close()

    def start(self) -> None:
        """Start the consumers."""
        for _ in range(self._ledger.plan.consumers):
            consumer = Consumer(self.store.subscriptions, self._ledger, self._rng)
            self._tasks[consumer] = asyncio.create_task(consumer.run())

    def raise_errors(self) -> None:
        """Raise the error at which a consumer has ended, if there is one."""
        for task in self._tasks.values():
            if task.done():
                task.result()

    async def stop(self) -> None:
        """Let the consumers leave, and wait until the node has removed the silent ones and has stored all answers."""
        for consumer in self._tasks:
            consumer.is_stopping = True
        await asyncio.gather(*self._tasks.values())
        self._tasks = {}
        await asyncio.sleep((ACK_TIMEOUT_MS + CONSUMER_TIMEOUT_MS + 3 * LAZY_MS) / 1_000)

    async def restart(self) -> None:
        """Close the node while no consumer works, and open it again."""
        self._ledger.note("restart")
        await self.close()
        self._ledger.restarted(crashed=False)
        await self.open()

    async def crash(self) -> None:
        """Continue with the files that a kill would leave at this moment, and with new consumers."""
        self._ledger.note("crash of the node")
        image(self._config.data_dir, self._copy)
        await self.close()
        shutil.rmtree(self._config.data_dir)
        self._copy.rename(self._config.data_dir)
        self._ledger.restarted(crashed=True)
        await self.open()
        self.start()
