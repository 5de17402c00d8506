"""Lets the removals from many streams share a log entry, and so a sync.

They are prepared one at a time, so that a batch needs no more memory or threads than a single removal. Only their cuts
wait for each other.
"""

from __future__ import annotations

from typing import Final, Self

from shoal.errors import ShoalError
from shoal.store.pipeline.context import StoreContext
from shoal.store.streams.scavenging import Removal
from shoal.types import Scavenged

BATCH_CUTS: Final = 125
BATCH_EVENTS: Final = 2_000
BATCH_BYTES: Final = 64 * 1024
"""A batch is full at this many cuts, removed events or bytes of commands. Appends wait while its entry is applied."""
BATCH_MS: Final = 500
"""A batch is also full after this time, so that its cuts rest on a recent state, and others get their turn."""


class RemovalBatch:
    """Some removals, each from another stream. Those of a batch that is not finished may never happen."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        self._removals: list[Removal] = []
        self._cuts = self._events = self._bytes = 0
        self._full_at_ms = context.now_ms() + BATCH_MS

    @classmethod
    async def begin(cls, context: StoreContext) -> Self:
        """Catch up with the leader, and return an empty batch. Raises the errors of `read_barrier`."""
        await context.read_barrier(None)
        return cls(context)

    @property
    def is_full(self) -> bool:
        """Whether to finish the batch now."""
        context = self._context
        # The cuts must leave room for appends, even if they all fall into the same queue.
        has_enough = self._cuts >= min(BATCH_CUTS, max(1, context.queue_limit // 2))
        is_large = self._events >= BATCH_EVENTS or self._bytes >= BATCH_BYTES
        return has_enough or is_large or context.now_ms() >= self._full_at_ms

    async def add(self, removal: Removal) -> Scavenged:
        """Prepare a removal, and return its expected result. Raises the errors of `Removal.run`."""
        expected = await removal.run(may_wait=True)
        self._removals.append(removal)
        if (cut := removal.waiting) is not None:
            self._cuts += 1
            self._events += expected.events
            self._bytes += cut.command_bytes
        return expected

    async def finish(self) -> tuple[list[Scavenged], dict[str, ShoalError]]:
        """Submit the cuts. Return the results in order, and the error of each stream whose removal has failed."""
        results: list[Scavenged] = []
        errors: dict[str, ShoalError] = {}
        removals, self._removals = self._removals, []
        submitted = [each.submit() for each in removals]
        for removal, future in zip(removals, submitted, strict=True):
            try:
                results.append(await removal.finish(future))
            except ShoalError as error:
                errors[removal.stream_id] = error
        return results, errors
