"""Ties a blocking store and its parts to an async store and the thread that runs it, in whichever process they are."""

# The *parts* of a store are its groups of methods, such as `store.streams` and `store.snapshots`.

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from shoal.client import RemoteStore
from shoal.store import api
from shoal.sync.loop import LoopThread

T = TypeVar("T")
Make = Callable[[], AbstractAsyncContextManager[api.Store]]

DROP_WAIT_S: Final = 5
"""How long the finalizer waits for an embedded store to close, so that its directory can be opened again at once.

The wait has a limit, because the garbage collector may interrupt a thread that holds a lock which the store needs.
"""


class _Running(NamedTuple):
    thread: LoopThread
    store: api.Store


class Link:
    """What a store, its parts, its consumers and its tails share. The store is closed when the link is dropped.

    In a forked child, a remote store gets a new thread and new connections. An embedded store refuses every call there.
    """

    def __init__(self, make: Make) -> None:
        # A thread does not survive a fork, so `_running` has an entry for each process id. `_latest` is the newest
        # entry, from which a forked child takes the settings for its own.
        self._latest = _start(make)
        self._running = {os.getpid(): self._latest}
        self._closed = False
        # The finalizer must not run at exit, because exit handlers may still need the store. `shoal.sync.loop` stops
        # all threads after those handlers.
        weakref.finalize(self, _drop, self._running).atexit = False

    def _current(self) -> _Running:
        running = self._running.get(os.getpid())
        if running is not None:
            return running
        if not isinstance(inherited := self._latest.store, RemoteStore):
            # This has the parent's `LoopThread`, which notices the fork and refuses every call.
            return self._latest
        # A lock could be inherited while it is held, so threads race instead, and the losers stop what they started.
        started = _start(inherited.for_child)
        self._latest = running = self._running.setdefault(os.getpid(), started)
        if running is not started or self._closed:
            started.thread.stop()
        return running

    @property
    def thread(self) -> LoopThread:
        """The thread that runs `store`."""
        return self._current().thread

    @property
    def store(self) -> api.Store:
        """The async store."""
        return self._current().store

    def part(self, name: str) -> Any:
        """Return a stand-in for the attribute `name` of `store`, which stays right after a fork."""
        return _Part(self, name)

    def call(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine of `store`, and wait for its result."""
        return self._current().thread.call(coroutine)

    def close(self) -> None:
        """Close the store in this process. A parent process keeps its own."""
        self._closed = True
        if (running := self._running.get(os.getpid())) is not None:
            running.thread.stop()


Runner = Link | LoopThread


def thread_of(runner: Runner) -> LoopThread:
    """Return the thread on which `runner` makes its calls in this process."""
    return runner.thread if isinstance(runner, Link) else runner


class _Part:
    def __init__(self, link: Link, name: str) -> None:
        self._link = link
        self._name = name

    def __getattr__(self, method: str) -> Any:
        return getattr(getattr(self._link.store, self._name), method)


def _start(make: Make) -> _Running:
    thread = LoopThread()
    try:
        opened = make()
        store = thread.call(opened.__aenter__())
        thread.at_end = partial(opened.__aexit__, None, None, None)
    except BaseException:
        thread.stop()
        raise
    return _Running(thread, store)


def _drop(by_process: dict[int, _Running]) -> None:
    if (running := by_process.get(os.getpid())) is not None:
        running.thread.stop(0 if isinstance(running.store, RemoteStore) else DROP_WAIT_S)
