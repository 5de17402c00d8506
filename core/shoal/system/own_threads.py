"""Starts threads that work for an event loop, also under gevent and while the interpreter is exiting.

It records, for each thread, the loop that the thread runs or that is waiting for it. Such a thread would deadlock if it
blocked on that loop. Callers use this record to detect that case.
"""

from __future__ import annotations

import _thread
import asyncio
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from shoal.base.futures import fail, resolve

T = TypeVar("T")

_current = threading.local()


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

    def run() -> None:
        try:
            work()
        finally:
            gevent.get_hub().destroy(destroy_loop=True)  # each thread has a hub, which holds open files

    unpatched("start_new_thread")(run, ())
    return None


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
