"""Runs an event loop in a dedicated thread, and lets other threads run coroutines on that loop.

A finalizer may close a store, a tail or a consumer in any thread, whenever the garbage collector runs. To avoid
deadlocks, this module follows two rules. First, a thread never waits for a lock that it may already hold. Second, a
thread never waits for a loop that may be waiting for that thread.
"""

# `works_for(loop)` is true on the loop's own thread and on its helper threads, which are those that the loop may wait
# for. A program may use gevent, which replaces threads and locks. `start_thread` and `unpatched` give real ones anyway.

from __future__ import annotations

import asyncio
import atexit
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import ExitStack
from functools import partial
from typing import Any, Generic, TypeVar
from weakref import WeakSet

from shoal.base.caller_warnings import blocked_caller, find_caller
from shoal.base.processes import inherited_error, notice_fork, own
from shoal.errors import ShuttingDown
from shoal.sync.mailbox import Mailbox, new_mailbox
from shoal.system.own_threads import (
    join_gevent_threads,
    run_in_thread,
    start_thread,
    unpatched,
    work_for,
    works_for,
)

T = TypeVar("T")
R = TypeVar("R")


def _nothing() -> None:
    """Do nothing. This is the default `ended` callback of `LoopCall`."""


async def _nothing_to_close() -> None:
    """Do nothing. This is the default for `LoopThread.at_end`."""


class LoopCall(Generic[T]):
    """A coroutine to run on the loop. `ended` is called when the coroutine returns, fails or is cancelled."""

    def __init__(self, coroutine: Coroutine[Any, Any, T], ended: Callable[[], None] = _nothing) -> None:
        self._coroutine = coroutine
        self._ended = ended
        self._task: asyncio.Task[T] | None = None
        self._abandoned = False
        # Warnings should name the caller's line of code, which is not on the stack of the loop's thread.
        self._caller = find_caller()
        self._finished: Mailbox[asyncio.Task[T] | None] = new_mailbox()

    def start(self) -> None:
        """Start the coroutine. To be called on the loop's thread."""
        if self._abandoned:
            self._coroutine.close()
            return
        blocked_caller.set(self._caller)  # the task inherits this context variable
        self._task = asyncio.get_running_loop().create_task(self._coroutine)
        self._task.add_done_callback(self._end)

    def abandon(self) -> None:
        """Cancel the coroutine, because the caller has stopped waiting. To be called on the loop's thread."""
        self._abandoned = True
        if self._task is not None:
            self._task.cancel()

    def refuse(self) -> None:
        """End the call without running its coroutine. Does nothing if the coroutine has already started."""
        if self._task is None:
            self._coroutine.close()
            self._end(None)

    def _end(self, task: asyncio.Task[T] | None) -> None:
        self._finished.put(task)
        self._ended()

    def outcome(self) -> T:
        """Wait for the result. Raises what the coroutine raised, or ShuttingDown if the store was closed."""
        task = self._finished.get()
        if task is None:
            raise ShuttingDown("the store is closed; open it again")
        if task.cancelled():
            raise ShuttingDown("the store was closed while this call was in progress", outcome="unknown")
        return task.result()


class _Loop(asyncio.SelectorEventLoop):
    """An event loop without a thread pool, because Python's pools refuse work once the main thread has ended."""

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        if executor is not None:
            return super().run_in_executor(executor, func, *args)
        return run_in_thread(self, partial(func, *args))


class LoopThread:
    """An event loop in its own thread, for calls from other threads. It is stopped when the interpreter exits."""

    def __init__(self) -> None:
        self.at_end: Callable[[], Awaitable[object]] = _nothing_to_close
        """Called by `stop`, to close the store."""
        self._calls: set[LoopCall[Any]] = set()
        self._refusing = self._ended = self._inherited = False
        # This lock is held until the loop's thread ends, so `stop` can wait on it.
        self._running = unpatched("allocate_lock")()
        self._running.acquire()
        self._failure: Exception | None = None
        started: Mailbox[asyncio.AbstractEventLoop | Exception] = new_mailbox()
        # Under gevent, this is None, because there is no `Thread` object.
        self._thread = start_thread(partial(self._run, started), "shoal.sync")
        if isinstance(loop := started.get(), Exception):
            raise loop
        self._loop = loop
        # This registers `inherited` to be called in each forked child.
        own(self)
        _threads.add(self)

    # -- calls -----------------------------------------------------------------------------------

    def call(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` on the loop and wait for its result. Its exception is re-raised in this thread."""
        call = LoopCall(coroutine)
        return self.run_while(call, call.outcome)

    def run_while(self, call: LoopCall[Any], wait: Callable[[], R]) -> R:
        """Run `call` on the loop while this thread executes `wait`.

        If `wait` raises an error, the call is cancelled.
        """
        if self.is_inherited:
            call.refuse()
            raise inherited_error("this store")
        if works_for(self._loop):
            call.refuse()
            raise RuntimeError("shoal.sync would deadlock on its own event loop; use the async store here")
        self._calls.add(call)
        try:
            if self._refusing or not self.submit(call.start):
                call.refuse()
            return wait()
        except BaseException:
            # `wait` raised, typically because of Ctrl-C, so cancel the call. This is harmless if the call has already
            # failed.
            self.submit(call.abandon)
            raise
        finally:
            self._calls.discard(call)

    def call_to_close(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine that closes a tail or consumer. This is safe on any thread, and after the store is closed."""
        call = LoopCall(coroutine)
        if self.is_inherited:
            call.refuse()
        elif works_for(self._loop):
            if not self.submit(call.start):
                call.refuse()
        else:
            try:
                self.run_while(call, call.outcome)
            except ShuttingDown:
                return

    def submit(self, callback: Callable[[], object]) -> bool:
        """Schedule `callback` on the loop. Returns False if the loop is closed, or belongs to the parent process."""
        if self.is_inherited:
            return False
        try:
            self._loop.call_soon_threadsafe(callback)
        except RuntimeError:  # the loop is closed
            return False
        return True

    # -- the end ---------------------------------------------------------------------------------

    def stop(self, timeout_s: float = -1) -> None:
        """Call `at_end`, cancel the remaining calls, and end the thread. Does nothing if the thread has ended.

        Blocks until the thread has ended or `timeout_s` has passed, and re-raises any error from `at_end`. When called
        on the loop's thread or one of its helper threads, the method returns at once, because the loop may be waiting
        for that thread. In a forked child process, the method does nothing.
        """
        if self.is_inherited:
            return
        self.submit(self._stopping.set)
        if works_for(self._loop):
            return
        if not self._ended:
            # Wait on a lock, because in Python 3.11 an interrupted `Thread.join` cannot be retried.
            if not self._running.acquire(timeout=timeout_s):
                return
            self._running.release()
            if self._thread is not None:
                self._thread.join()
        failure, self._failure = self._failure, None
        if failure is not None:
            raise failure

    @property
    def is_usable(self) -> bool:
        """Whether this thread's calls would be accepted."""
        return not (self._stopping.is_set() or self.is_inherited or works_for(self._loop))

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child."""
        notice_fork()
        return self._inherited

    def inherited(self) -> None:
        """Record that this process is a forked child, in which the loop's thread does not exist."""
        self._inherited = True

    # -- the thread ------------------------------------------------------------------------------

    def _run(self, started: Mailbox[asyncio.AbstractEventLoop | Exception]) -> None:
        try:
            loop = _Loop()
        except OSError as error:  # too many open files
            started.put(error)
            return
        work_for(loop)
        try:
            loop.run_until_complete(self._serve(started))
        finally:
            loop.close()
            for call in list(self._calls):
                call.refuse()
            self._ended = True
            self._running.release()

    async def _serve(self, started: Mailbox[asyncio.AbstractEventLoop | Exception]) -> None:
        loop = asyncio.get_running_loop()
        self._stopping = asyncio.Event()
        started.put(loop)
        await self._stopping.wait()
        try:
            await self.at_end()
        except Exception as error:  # noqa: BLE001 - `stop` re-raises the error
            self._failure = error
        self._refusing = True
        while left := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in left:
                task.cancel()
            await asyncio.wait(left)
        await loop.shutdown_asyncgens()


_threads: WeakSet[LoopThread] = WeakSet()


def _stop_all() -> None:
    with ExitStack() as stack:  # stops every thread even if one `stop` fails
        # Callbacks run in reverse order, so this one is the last.
        stack.callback(join_gevent_threads)
        for thread in list(_threads):
            stack.callback(thread.stop)


class _AfterExitHandlers:
    """Stops all threads when `atexit` drops it, which is after every exit handler has run.

    An exit handler of its own would run before those that were registered earlier, which may still need a store.
    """

    def __call__(self) -> None:
        notice_fork()  # a child must have closed its parent's sockets before their objects are finalized

    def __del__(self) -> None:
        _stop_all()


atexit.register(_AfterExitHandlers())
