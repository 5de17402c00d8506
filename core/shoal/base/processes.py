"""Notifies objects of a fork, after which the child has the parent's open files but not its threads.

Register an object with `own`. Its `inherited` method is then called in the child, before any other code runs.
"""

from __future__ import annotations

import os
from typing import Protocol
from weakref import WeakSet

from shoal.errors import OtherProcess


class Owned(Protocol):
    """An object that belongs to the process that created it."""

    def inherited(self) -> None:
        """Called in a forked child of the owning process. It must neither block nor raise."""


_owned: WeakSet[Owned] = WeakSet()


def own(thing: Owned) -> None:
    """Register `thing` as owned by this process. Each child that is forked later calls `thing.inherited`."""
    _owned.add(thing)


def not_ours(what: str) -> OtherProcess:
    """Return the error to raise when a forked child uses an object that belongs to its parent."""
    return OtherProcess(
        f"{what} was opened before this process was forked, and belongs to its parent: open or connect a store here, "
        "after the fork"
    )


def _notify_owned() -> None:
    for thing in list(_owned):
        thing.inherited()


os.register_at_fork(after_in_child=_notify_owned)
