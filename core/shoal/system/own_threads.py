"""Starts threads that work for an event loop, also under gevent and while the interpreter is exiting.

It records, for each thread, the loop that the thread runs or that is waiting for it. Such a thread would deadlock if it
blocked on that loop. Callers use this record to detect that case.
"""

from __future__ import annotations

import _thread
import asyncio
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from shoal.base.futures import fail, resolve

T = TypeVar("T")

EXIT_WAIT_S = 5
"""How long `join_gevent_threads` waits at most, because a lookup of a host name may hang."""

_current = threading.local()
_gevent_threads: dict[_thread.LockType, int] = {}
"""For each thread that runs under gevent, a lock that is held until the thread ends, and the id of its process."""


def work_for(loop: asyncio.AbstractEventLoop) -> None:
    """Record that the current thread runs `loop`, or is a worker thread that `loop` waits for."""
    _current.loop = loop


def works_for(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether this thread has called `work_for` with `loop`."""
    return getattr(_current, "loop", None) is loop


def active_gevent() -> Any:
    """Return the package gevent if it has patched the standard library, and otherwise None."""
    monkey = sys.modules.get("gevent.monkey")
    return sys.modules["gevent"] if monkey is not None and monkey.is_anything_patched() else None


def unpatched(name: str) -> Any:
    """Return the function `name` of the module `_thread`, as it is without gevent."""
    gevent = active_gevent()
    return getattr(_thread, name) if gevent is None else gevent.monkey.get_original("_thread", name)


def start_thread(work: Callable[[], None], name: str) -> threading.Thread | None:
    """Run `work` on a daemon thread of the operating system. Under gevent, there is no Thread object to return."""
    gevent = active_gevent()
    if gevent is None:
        thread = threading.Thread(target=work, name=name, daemon=True)
        thread.start()
        return thread

    running = unpatched("allocate_lock")()
    running.acquire()

    def end() -> None:
        del _gevent_threads[running]
        running.release()

    def run() -> None:
        try:
            work()
        finally:
            gevent.get_hub().destroy(destroy_loop=True)  # each thread has a hub, which holds open files
            end()

    _gevent_threads[running] = os.getpid()
    try:
        unpatched("start_new_thread")(run, ())
    except RuntimeError:
        end()
        raise
    return None


def join_gevent_threads() -> None:
    """Wait for the threads that this process has started under gevent. To be called before the interpreter ends.

    Python ends a remaining thread by unwinding its stack, which crashes the process if the thread is in a greenlet.
    """
    deadline_s = time.monotonic() + EXIT_WAIT_S
    for running, pid in _gevent_threads.copy().items():
        if pid == os.getpid():
            running.acquire(timeout=max(0, deadline_s - time.monotonic()))


def run_in_thread(loop: asyncio.AbstractEventLoop, job: Callable[[], T]) -> asyncio.Future[T]:
    """Run `job` on a new thread, and return a future of `loop` for its result."""
    future: asyncio.Future[T] = loop.create_future()

    def run() -> None:
        work_for(loop)
        try:
            report = partial(resolve, future, job())
        except Exception as error:  # noqa: BLE001 - the future raises it
            report = partial(fail, future, error)
        with suppress(RuntimeError):  # the loop is closed, so no caller is waiting
            loop.call_soon_threadsafe(report)

    try:
        start_thread(run, "shoal-helper")
    except RuntimeError:  # Python 3.12 starts no threads at exit, and blocking is then better than failing
        run()
    return future
