"""A simulated thread whose jobs begin late, so that the event loop can change what a job was given."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from typing import Final

from shoal.storage.disk.workers import Done, Job
from tests.support.fakes.inline_worker import InlineWorker

DELAYS_S: Final = (0, 0, 0, 0.001, 0.003, 0.01)


class LateWorker:
    """Runs up to `threads` jobs at a time. Each waits for a random time before it runs, and again before it reports."""

    def __init__(self, rng: random.Random, threads: int) -> None:
        self._loop = asyncio.get_running_loop()
        self._inline = InlineWorker(self._loop)
        self._rng = rng
        self._free = threads
        self._queue: deque[tuple[Job, Done | None]] = deque()

    def submit(self, job: Job, done: Done | None = None) -> None:
        """Queue a job. `done` is called with its result or its exception."""
        self._queue.append((job, done))
        if self._free:
            self._free -= 1
            self._loop.call_later(self._rng.choice(DELAYS_S), self._run_next)

    def _run_next(self) -> None:
        if not self._queue:
            self._free += 1
            return
        job, done = self._queue.popleft()

        def report(outcome: object) -> None:
            if done is not None:
                done(outcome)
            self._loop.call_later(self._rng.choice(DELAYS_S), self._run_next)

        if done is None:
            self._inline.submit(job)
            report(None)
        else:
            self._inline.submit(
                job, lambda outcome: self._loop.call_later(self._rng.choice(DELAYS_S), report, outcome)
            )

    def close(self) -> None:
        """Run the queued jobs at once."""
        while self._queue:
            self._inline.submit(*self._queue.popleft())
