"""Limits the bytes that are written between two looks at a disk, so that appends cannot outrun the making of room."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf

from shoal.store.pipeline.lanes import Lanes, Pending
from shoal.store.pipeline.proposal import needs_space


class Allowance:
    """Holds back the commands that need disk space once the granted bytes are used up, until the next grant.

    `requeue` queues a command that was held back, if `admits` now allows it. The watcher of the disk sets `ask`,
    which must lead to a grant.
    """

    def __init__(self, lanes: Lanes, requeue: Callable[[Pending], None]) -> None:
        self._lanes = lanes
        self._requeue = requeue
        self.ask: Callable[[], None] = lambda: None
        self._until_asking_bytes = self._left_bytes = inf
        self._held = deque[Pending]()

    def admits(self, pending: Pending, lane_limit: int) -> bool:
        """Return whether a command can be queued now, and otherwise hold it back. Raises TooBusy."""
        if self._left_bytes <= 0 and needs_space(pending.command):
            self._lanes.hold(pending, lane_limit)
            # Those that have timed out must not pile up.
            while self._held and self._held[0].future.done():
                self._lanes.drop(self._held.popleft())
            self._held.append(pending)
            return False
        self._left_bytes -= pending.size
        self._until_asking_bytes -= pending.size
        if self._until_asking_bytes <= 0:
            self.ask()
        return True

    def grant(self, ask_after_bytes: float, most_bytes: float) -> None:
        """Allow `most_bytes` from now on, and ask for more after `ask_after_bytes`."""
        self._until_asking_bytes = ask_after_bytes
        self._left_bytes = most_bytes
        while self._held and self._left_bytes > 0:
            if self._lanes.drop(pending := self._held.popleft()):
                self._requeue(pending)
