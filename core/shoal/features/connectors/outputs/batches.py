"""Chooses how many events an output sends at once, and when it gives up keeping an append whole."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shoal.model.rows import EPOCH_US, Row

BATCH_EVENTS: Final = 1_000
WHOLE_ATTEMPTS: Final = 5
"""How often the transfer of a single append may break off before the append is split."""


class BatchSize:
    """`events` is the wanted size of the next batch. `split_us` is the timestamp of the append that may be split."""

    def __init__(self) -> None:
        self.events = BATCH_EVENTS
        self.split_us: int | None = None
        self._breaks = 0

    def succeeded(self) -> None:
        """Let the next batch be larger."""
        self.events = min(BATCH_EVENTS, 2 * self.events)
        self._breaks = 0

    def failed(self, rows: Sequence[Row], *, broke_off: bool) -> None:
        """Halve the size, in case the target needs too long to store so much, or is often interrupted.

        `broke_off` says that a working connection has ended or fallen silent, so that a smaller request might succeed.
        """
        self.events = max(1, min(len(rows), BATCH_EVENTS) // 2)
        # The events of one append share their timestamp.
        last_append_at = next(at for at, row in enumerate(rows) if row[EPOCH_US] == rows[-1][EPOCH_US])
        if last_append_at:
            # A batch is extended to the end of an append, so a half that reaches into the last one is no smaller.
            self.events = min(self.events, last_append_at)
        elif broke_off:
            self._breaks += 1
            if self._breaks >= WHOLE_ATTEMPTS:
                self.split_us = rows[0][EPOCH_US]
