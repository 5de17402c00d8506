"""Shares open stores among the applications of a process, because a data directory can be opened only once.

`SharedStores.release` never waits for the lock. The `eventsourcing` library may call it from a finalizer on any thread,
even on a store's event loop. If the lock is busy, its holder finishes releasing the store.
"""

from __future__ import annotations

import threading
from collections import Counter, deque
from collections.abc import Callable, Hashable

from shoal.base.processes import own
from shoal.sync import Store


class SharedStores:
    """Opens a store for its first user, and closes it after its last."""

    def __init__(self) -> None:
        # `inherited` creates the empty state, and `own` arranges for it to be called again in each forked child.
        self.inherited()
        own(self)

    def inherited(self) -> None:
        """Forget all open stores after a fork, because the child process cannot use its parent's stores."""
        self._lock = threading.Lock()
        self._stores: dict[Hashable, Store] = {}
        self._users: Counter[Store] = Counter()
        self._released: deque[Store] = deque()

    def acquire(self, key: Hashable, open_store: Callable[[], Store]) -> Store:
        """Return the store for `key`, and open it if necessary. The caller must `release` it."""
        try:
            with self._lock:
                for unused in [known for known, store in self._stores.items() if not self._users[store]]:
                    # Close each unused store. If it is already closing, `close` waits for that to finish.
                    self._stores.pop(unused).close()
                if key not in self._stores:
                    self._stores[key] = open_store()
                self._users[self._stores[key]] += 1
                return self._stores[key]
        finally:
            self._close_released()

    def release(self, store: Store) -> None:
        """Release one reference to `store`. The store is closed once it has no references."""
        self._released.append(store)
        self._close_released()

    def _close_released(self) -> None:
        while self._released and self._lock.acquire(blocking=False):
            try:
                if self._released:
                    store = self._released.popleft()
                    self._users[store] -= 1
                    if self._users[store] <= 0:
                        del self._users[store]
                        store.close()
            finally:
                self._lock.release()
