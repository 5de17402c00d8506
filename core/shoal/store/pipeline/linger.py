"""Delays a log entry briefly for the callers that the previous one has answered.

Otherwise the first caller to return would start the next entry, and the others would follow in a second one. Each
caller would then wait for two syncs, and an entry costs every member as much CPU time as dozens of appends.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from shoal.store.common.loop import Loop, Timer
from shoal.store.pipeline.lanes import Lanes

FEW_COMMANDS: Final = 8
"""Fewer callers never wait."""
ENOUGH_BYTES: Final = 32 * 1024
"""An entry of this size never waits, because its commands cost more than the entry itself."""
GAP_MS: Final = 2
"""The wait ends if no command arrives for this long, and after `GAPS` such periods at the latest."""
GAPS: Final = 10


class Linger:
    """Decides whether the commands in `lanes` wait for more. `wake` is called when a wait has run out."""

    def __init__(self, loop: Loop, lanes: Lanes, wake: Callable[[], None]) -> None:
        self._loop = loop
        self._lanes = lanes
        self._wake = wake
        self._expected = 0
        """The number of queued commands that the next entry waits for, or 0 if it does not wait."""
        self._timer: Timer | None = None

    def committed(self, commands: int, took_ms: int) -> None:
        """Expect the callers of an entry back, unless another entry would be quicker than waiting for them."""
        if took_ms >= GAP_MS and (expected := commands + self._lanes.waiting) >= FEW_COMMANDS:
            self._expected = expected

    def holds(self) -> bool:
        """Whether the next entry must wait."""
        if not self._expected or not (waiting := self._lanes.waiting):
            return False
        if waiting >= self._expected or self._lanes.queued_bytes >= ENOUGH_BYTES:
            self._end()
            return False
        if self._timer is None:
            self._check(0, GAPS)
        return True

    def _check(self, before: int, gaps: int) -> None:
        """Wait another `GAP_MS` if the queue has grown beyond `before` and `gaps` are left, or else end the wait."""
        if gaps and (waiting := self._lanes.waiting) > before:
            self._timer = self._loop.call_later(GAP_MS / 1_000, partial(self._check, waiting, gaps - 1))
        else:
            self._end()
            self._wake()

    def _end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._expected = 0
        self._timer = None
