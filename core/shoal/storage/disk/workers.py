"""Worker threads and their interface: a job runs outside the event loop, and its callback runs on the loop.

A test can pass workers that run jobs at once, and so replay a whole node in one thread.
"""

from __future__ import annotations

import asyncio
import logging
import queue
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol, TypeVar

from shoal.base.futures import resolve
from shoal.system.own_threads import work_for

T = TypeVar("T")
Job = Callable[[], Any]
Done = Callable[[Any], None]

_log = logging.getLogger("shoal.node")


class Submits(Protocol):
    """Submits jobs to run outside the event loop. `done` is called on the loop with the job's result or exception."""

    def submit(self, job: Job, done: Done) -> None: ...


class Worker(Protocol):
    """Runs queued jobs: in order if the worker has one thread, and in any order if it has several."""

    def submit(self, job: Job, done: Done | None = None) -> None:
        """Run `job` outside the event loop, then call `done` on the loop with the job's result or exception."""

    def close(self) -> None:
        """Run the queued jobs, then wait for the threads to exit. The last queued job may itself call this method.

        No other job may call it.
        """


class ThreadWorker:
    """Runs jobs on a pool of up to `threads` threads, each started when it is first needed."""

    def __init__(self, name: str, loop: asyncio.AbstractEventLoop, *, threads: int = 1) -> None:
        self._name = name
        self._loop = loop
        self._limit = threads
        self._threads: list[threading.Thread] = []
        self._unfinished = deque[None]()
        """One item for each queued or running job, because a deque is a counter that needs no lock.

        The queue's size will not do: since Python 3.13, it leaves out a job that a waiting thread is about to take.
        """
        self._queue: queue.SimpleQueue[tuple[Job, Done | None] | None] = queue.SimpleQueue()

    def submit(self, job: Job, done: Done | None = None) -> None:
        """Queue a job. If a job without `done` raises an exception, the exception is logged."""
        self._unfinished.append(None)
        self._queue.put((job, done))
        if len(self._threads) < min(self._limit, len(self._unfinished)):
            thread = threading.Thread(target=self._work, name=self._name, daemon=True)
            self._threads.append(thread)
            thread.start()

    def _work(self) -> None:
        work_for(self._loop)
        while (item := self._queue.get()) is not None:
            job, done = item
            try:
                result = job()
            except BaseException as error:  # noqa: BLE001 - passed to the callback
                result = error
            self._unfinished.pop()
            if done is not None:
                self._call_back(done, result)
            elif isinstance(result, BaseException):
                _log.error("a background job on the thread %s failed", self._name, exc_info=result)
            # Otherwise an idle thread would keep its last job and result in memory.
            del item, job, done, result

    def _call_back(self, done: Done, result: Any) -> None:
        try:
            self._loop.call_soon_threadsafe(done, result)
        except RuntimeError:  # the loop is closed, so no caller is waiting
            return

    def close(self) -> None:
        """Run the queued jobs, then wait for the threads to exit."""
        threads, self._threads = self._threads, []
        for _ in threads:
            self._queue.put(None)
        for thread in threads:
            if thread is not threading.current_thread():
                thread.join()


async def run_job(worker: Submits, job: Callable[[], T]) -> T:
    """Run a job on a worker and wait for it."""
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    worker.submit(job, partial(resolve, future))
    outcome: Any = await future
    if isinstance(outcome, BaseException):
        raise outcome
    return outcome  # type: ignore[no-any-return]  # what the job returned
