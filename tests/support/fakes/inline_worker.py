"""A worker that lets a whole node run in one thread, so that the node's disk writes are deterministic."""

from __future__ import annotations

import asyncio

from shoal.storage.disk.workers import Done, Job


class InlineWorker:
    """Runs each job when it is submitted. As with threads, the job's callback runs in a later loop iteration."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def submit(self, job: Job, done: Done | None = None) -> None:
        """Run `job` now and schedule `done` with its result or exception. If `done` is None, errors propagate."""
        try:
            result = job()
        except BaseException as error:
            if done is None:
                raise
            result = error
        if done is not None:
            self._loop.call_soon(done, result)

    def close(self) -> None:
        """Do nothing, because no job is ever queued."""
