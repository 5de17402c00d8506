"""Passes items from the loop's thread to a caller, which is a thread or a greenlet."""

from __future__ import annotations

from collections import deque
from queue import SimpleQueue
from typing import Any, Generic, TypeVar

from shoal.system.own_threads import active_gevent

T = TypeVar("T")


class GreenletMailbox(Generic[T]):
    """A queue for one greenlet, which lets the other greenlets of its thread run while it waits."""

    def __init__(self, gevent: Any) -> None:
        self._items: deque[T] = deque()
        self._loop = gevent.get_hub().loop
        self._arrived = gevent.event.Event()

    def put(self, item: T) -> None:
        """Add an item, from any thread."""
        self._items.append(item)
        self._loop.run_callback_threadsafe(self._arrived.set)

    def get(self) -> T:
        """Wait for the next item."""
        # Without an active watcher, gevent knows of nothing that could end the wait, and raises LoopExit.
        with self._loop.async_() as watcher:
            watcher.start(self._arrived.set)
            while not self._items:
                self._arrived.wait()
                self._arrived.clear()
            watcher.stop()
        return self._items.popleft()


Mailbox = SimpleQueue[T] | GreenletMailbox[T]


def new_mailbox() -> Mailbox[Any]:
    """Return a queue that any thread may fill, and on which the current thread or greenlet can wait."""
    gevent = active_gevent()
    return SimpleQueue() if gevent is None else GreenletMailbox(gevent)
