"""Tells an event on which the target always fails from an outage of the target.

A timeout, a lost connection or an internal error blames no event. So if the smallest possible batch keeps failing,
it takes turns with a later append, the *witness*. The batch is to blame once it has failed after each of `PROOFS`
accepted witnesses in a row. A target that works only now and then would fail on some of those too.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import itemgetter
from typing import Final

from shoal.model.rows import EPOCH_US, POSITION, STREAM_ID, Row

LONE_ATTEMPTS: Final = 5
"""How often the same batch fails before any later event may overtake it."""
PROOFS: Final = 5


class Stall:
    """The failures of an output since its last batch. `reason` explains the last one."""

    def __init__(self) -> None:
        self.reason = ""
        self._span: tuple[int, int] | None = None
        self._failures = self._proofs = self._passed_over = 0
        self._has_witness = self._is_witness_due = False

    def failed(self, rows: Sequence[Row], reason: str) -> None:
        """Note that the target has failed on a batch, although it had accepted the connection."""
        # A batch of several appends is halved instead. The events of one append share their timestamp.
        if _span_of(rows) != self._span or rows[0][EPOCH_US] != rows[-1][EPOCH_US]:
            self._failures = 0
            self._has_witness = False
        self._span = _span_of(rows)
        self.reason = reason
        self._failures += 1
        self._proofs = self._proofs + 1 if self._has_witness else 0
        self._has_witness = False
        self._is_witness_due = self._failures >= LONE_ATTEMPTS

    def blames(self, rows: Sequence[Row]) -> bool:
        """Whether the target works, except with these events."""
        return self._proofs >= PROOFS and _span_of(rows) == self._span

    def wants_witness(self, rows: Sequence[Row]) -> bool:
        """Whether a witness is to be sent before the next attempt at these events."""
        return self._is_witness_due and _span_of(rows) == self._span and not self.blames(rows)

    def choose_witness(self, rows: Sequence[Row], later: Sequence[Row]) -> list[Row]:
        """Return one of the `later` appends, or [] if there is none. It stays the same while it is accepted."""
        self._is_witness_due = False
        if not (appends := [[*each] for _, each in groupby(later, itemgetter(EPOCH_US))]):
            return []
        # Further events of the failing stream are likely to fail too.
        appends.sort(key=lambda each: each[0][STREAM_ID] == rows[0][STREAM_ID])
        self._passed_over += 1
        return appends[(self._passed_over - 1) % len(appends)]

    def witness_accepted(self) -> None:
        """Note that the target has stored the chosen witness. Without this call, the next one is another."""
        self._passed_over -= 1
        self._has_witness = True


def _span_of(rows: Sequence[Row]) -> tuple[int, int]:
    return rows[0][POSITION], rows[-1][POSITION]
