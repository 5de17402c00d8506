"""Notifies registered objects after a fork, because the child inherits their open files but not their threads.

Register an object with the function `own`. The object's `inherited` method then runs first thing in each child. A fork
from C, as in uWSGI, skips Python's hooks, so whatever a child may call begins with `notice_fork`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Protocol
from weakref import WeakKeyDictionary

from shoal.base.portable.machine import after_fork
from shoal.errors import InvalidRequest, OtherProcess


class ForkAware(Protocol):
    """An object that only its creating process may use. Its copy in a forked child is notified of the fork."""

    def inherited(self) -> None:
        """Called in the child process after a fork. This method must neither block nor raise."""


_registered: WeakKeyDictionary[ForkAware, int] = WeakKeyDictionary()
"""Maps each object to the id of the process that it knows itself to be in."""
_pid = os.getpid()


def own(instance: ForkAware) -> None:
    """Register `instance`, so that its `inherited` method is called in every child process forked later."""
    notice_fork()
    _registered[instance] = os.getpid()


def inherited_error(what: str) -> OtherProcess:
    """Return the error to raise when a forked child uses an object that belongs to its parent."""
    return OtherProcess(
        f"{what} was opened before this process was forked, and belongs to its parent: open or connect a store here, "
        "after the fork"
    )


def notice_fork() -> None:
    """Notify the registered objects if this process is a child that has not yet done so."""
    global _pid  # noqa: PLW0603 - a fact about the whole process
    if (pid := os.getpid()) == _pid:
        return
    for reference in _registered.keyrefs():
        if (instance := reference()) is not None and _registered[instance] != pid:
            instance.inherited()
            _registered[instance] = pid
    _pid = pid


class Home:
    """Remembers the process and the event loop in which an object was created. `what` names the object in errors."""

    def __init__(self, what: str) -> None:
        self.loop = asyncio.get_running_loop()
        self._what = what
        self._pid = os.getpid()

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a forked child."""
        notice_fork()
        return self._pid != _pid

    def require(self) -> None:
        """Raise OtherProcess in a forked child, and InvalidRequest on another event loop."""
        if self._pid != os.getpid():
            notice_fork()
            raise inherited_error(self._what)
        try:
            running = asyncio.get_running_loop()
        except RuntimeError:  # plain attributes may be read without a loop
            return
        if running is not self.loop:
            raise InvalidRequest(
                f"{self._what} belongs to another event loop, so this call did nothing: open or connect a store in "
                "each loop, or use shoal.sync, which any thread may call"
            )

    def call_soon(self, callback: Callable[[], object]) -> bool:
        """Schedule `callback` from any thread, signal handler or finalizer. Return False if the loop is gone."""
        if self.is_inherited:
            return False
        try:
            self.loop.call_soon_threadsafe(callback)
        except RuntimeError:  # the loop is closed
            return False
        return True


after_fork(notice_fork)
