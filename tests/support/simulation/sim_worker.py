"""Simulated worker threads.

A job runs in one step. Its result is delivered later, after the simulated duration of its disk I/O.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from typing import Final

from shoal.storage.disk.workers import Done, Job
from tests.support.simulation.sim_loop import SimLoop, SimProcess

JOB_S_MAX: Final = 0.0003
"""The maximum time that a job takes, in addition to its disk time."""


class SimWorker:
    """A worker with `threads` simulated threads.

    The callback `written` returns the current length of the disk's write log. `running` maps each unfinished job to the
    range of log entries that the job wrote. A simulated power cut uses this range to discard the job's later writes.
    Once `hangs` returns true, no further job begins.
    """

    def __init__(
        self,
        loop: SimLoop,
        process: SimProcess,
        rng: random.Random,
        *,
        threads: int,
        written: Callable[[], int],
        hangs: Callable[[], bool] = lambda: False,
    ) -> None:
        self._loop = loop
        self._process = process
        self._rng = rng
        self._free = threads
        self._written = written
        self._hangs = hangs
        self._queue: deque[tuple[Job, Done | None]] = deque()
        self._number = 0
        self.running: dict[int, tuple[int, int]] = {}

    def submit(self, job: Job, done: Done | None = None) -> None:
        """Queue a job. `done` is called with its result or its exception."""
        self._queue.append((job, done))
        self._start()

    def _start(self) -> None:
        while self._queue and self._free and not self._hangs():
            self._free -= 1
            job, done = self._queue.popleft()
            self._loop.call_soon(self._run, job, done, context=self._process.context)

    def _run(self, job: Job, done: Done | None) -> None:
        began, self._loop.spent_s = self._written(), self._rng.random() * JOB_S_MAX
        outcome = _outcome(job, must_work=done is None)
        taken_s, self._loop.spent_s = self._loop.spent_s, 0.0
        self._number += 1
        self.running[self._number] = (began, self._written())
        self._loop.call_later(taken_s, self._end, self._number, done, outcome, context=self._process.context)

    def _end(self, number: int, done: Done | None, outcome: object) -> None:
        del self.running[number]
        self._free += 1
        if done is not None:
            done(outcome)
        self._start()

    def close(self) -> None:
        """Run the queued jobs. Their callbacks run in a later loop iteration."""
        while self._queue:
            job, done = self._queue.popleft()
            outcome = _outcome(job, must_work=done is None)
            if done is not None:
                self._loop.call_soon(done, outcome, context=self._process.context)


def _outcome(job: Job, *, must_work: bool) -> object:
    try:
        return job()
    except BaseException as error:
        if must_work:
            raise
        return error
