"""Notifies registered objects after a fork, because the child inherits their open files but not their threads.

Register an object with the function `own`. The object's `inherited` method then runs first thing in each child.
"""

from __future__ import annotations

import os
from typing import Protocol
from weakref import WeakSet

from shoal.errors import OtherProcess


class ForkAware(Protocol):
    """An object that only its creating process may use. Its copy in a forked child is notified of the fork."""

    def inherited(self) -> None:
        """Called in the child process after a fork. This method must neither block nor raise."""


_registered: WeakSet[ForkAware] = WeakSet()


def own(instance: ForkAware) -> None:
    """Register `instance`, so that its `inherited` method is called in every child process forked later."""
    _registered.add(instance)


def inherited_error(what: str) -> OtherProcess:
    """Return the error to raise when a forked child uses an object that belongs to its parent."""
    return OtherProcess(
        f"{what} was opened before this process was forked, and belongs to its parent: open or connect a store here, "
        "after the fork"
    )


def _notify_registered() -> None:
    for instance in list(_registered):
        instance.inherited()


os.register_at_fork(after_in_child=_notify_registered)
