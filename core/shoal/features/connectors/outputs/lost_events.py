"""Counts the events that an output will never send, from the store's records of such losses."""

from __future__ import annotations

import asyncio

import msgspec

from shoal.model.delivery.losses import Loss
from shoal.model.machine.subscriptions import OUTPUT_PREFIX
from shoal.store.reads.loss_records import LOST, SKIPPED, Skipped
from shoal.store.subscriptions.output_progress import OutputProgress


class LostEvents:
    """The losses of one output.

    `created` is the store's position when the output was created. Earlier records are of a former output of its name.
    """

    def __init__(self, progress: OutputProgress, name: str, created: int) -> None:
        self._progress = progress
        self._subscription = OUTPUT_PREFIX + name
        self._created = created
        self._next_version = 0
        self._reading = asyncio.Lock()
        self.removed = 0
        """How many unsent or parked events were removed."""
        self.missed = 0
        """How many the target is told of. An erasure is no loss there, but a parked event that was given up is one."""

    async def recount(self) -> None:
        """Add the records since the last call. Raises Unavailable."""
        async with self._reading:
            while records := await self._progress.loss_records(self._next_version):
                for record in (each for each in records if each.position > self._created):
                    if record.event_type == LOST:
                        loss = Loss.decode(record.data_raw)
                        if loss.subscription == self._subscription:
                            self.removed += loss.events
                            self.missed += 0 if loss.erased else loss.events
                    elif record.event_type == SKIPPED:
                        skipped = msgspec.json.decode(record.data_raw, type=Skipped)
                        self.missed += skipped.events * (skipped.subscription == self._subscription)
                self._next_version = records[-1].version + 1
