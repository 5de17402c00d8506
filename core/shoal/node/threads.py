"""The threads of a node. Each kind of work has its own, so that a slow read or commit never delays an append."""

from __future__ import annotations

from collections.abc import Callable

from shoal.config import Config
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.workers import run_job


class Threads:
    """Starts the threads, and ends them in an order in which none is still needed by another."""

    def __init__(self, config: Config, means: Dependencies) -> None:
        make = means.workers
        self.journal = make("journal", 1)
        self.writer = make("writer", 1)
        self.reader = make("reader", max(config.store(s.name).reader_pool_size for s in config.stores))
        self.helper = make("helper", 1)
        self.fetch = make("fetch", 1)
        self.conditions = make("conditions", 1)

    async def wait_for_writer(self) -> None:
        """Wait until the writer's thread has done every job that is queued now."""
        await run_job(self.writer, lambda: None)

    async def stop(self, last: Callable[[], object]) -> None:
        """Let every thread finish its queue and end. `last` runs on the writer's thread when the others have ended."""
        fetching = (self.reader, self.fetch, self.conditions)
        for worker in (*fetching, self.helper, self.journal):
            await run_job(self.writer, worker.close)
        await run_job(self.writer, last)
        await run_job(self.writer, self.writer.close)
