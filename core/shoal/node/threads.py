"""The worker threads of a node."""

from __future__ import annotations

from collections.abc import Callable

from shoal.config import Config
from shoal.storage.dependencies import Dependencies
from shoal.storage.disk.workers import run_job


class Threads:
    """The threads of a node. Each kind of work has separate threads, so slow reads or commits never delay appends."""

    def __init__(self, config: Config, dependencies: Dependencies) -> None:
        make = dependencies.workers
        self.journal = make("journal", 1)
        self.writer = make("writer", 1)
        self.reader = make("reader", max(config.store(s.name).reader_pool_size for s in config.stores))
        self.helper = make("helper", 1)
        """Does short file I/O, such as saving the state of a background job."""
        self.fetch = make("fetch", 1)
        """Reads what the decision about a command needs, such as the heads of streams."""
        self.conditions = make("conditions", 1)
        """Searches for events that match the condition of an append."""
        self.summaries = make("summaries", 1)
        """Works on the cached summaries of time series."""

    async def stop(self, last: Callable[[], object]) -> None:
        """Let every thread finish its queue and exit. The writer's thread exits last, after running `last`."""
        fetching = (self.reader, self.fetch, self.conditions, self.summaries)
        for worker in (*fetching, self.helper, self.journal):
            await run_job(self.writer, worker.close)
        await run_job(self.writer, last)
        await run_job(self.writer, self.writer.close)
