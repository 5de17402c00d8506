"""Tells registered objects when the process has forked. The child keeps open files, but loses other threads.

Register an object with `own`. Its `inherited` method is then called in the child, before any other code runs.
"""

from __future__ import annotations

import os
from typing import Protocol
from weakref import WeakSet

from shoal.errors import OtherProcess


class ForkAware(Protocol):
    """An object that only its creating process may use. Its copy in a forked child is notified of the fork."""

    def inherited(self) -> None:
        """Called in a forked child of the owning process. It must neither block nor raise."""


_registered: WeakSet[ForkAware] = WeakSet()


def own(instance: ForkAware) -> None:
    """Register `instance` as owned by this process. Each child that is forked later calls `instance.inherited`."""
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
