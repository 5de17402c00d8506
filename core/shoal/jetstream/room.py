"""Keeps the end of a log with a size limit free, without I/O.

The log can be compacted only after the record of a copy has been appended to it. Entries therefore stop short of the
limit, and the barriers of reads stop halfway through the rest.
"""

from __future__ import annotations

import math
from typing import Final

from shoal.jetstream.streams import StreamState

MESSAGE_BYTES: Final = 384
"""An upper bound for the space that a message takes in a stream, apart from its data."""
RESERVE_BYTES_MAX: Final = 4 * 1024 * 1024


class Room:
    """Estimates the free space of the log from its latest known state, and the bytes that were stored since."""

    def __init__(self) -> None:
        self.stored_bytes = 0
        """A running total, to which the caller adds each stored message."""
        self._full_at = self._limit = math.inf
        self._reserve = 0

    def measured(self, log: StreamState, stored_bytes: int) -> None:
        """Take in the state of the log. `stored_bytes` is the running total from before the state was requested."""
        self._limit = log.max_bytes or math.inf
        self._full_at = stored_bytes + self._limit - log.size_bytes
        self._reserve = min((log.max_bytes or 0) // 16, RESERVE_BYTES_MAX)

    def fits(self, size: int) -> bool:
        """Whether an entry that takes `size` bytes fits now."""
        return self.stored_bytes + size + self._reserve <= self._full_at

    def could_fit(self, size: int) -> bool:
        """Whether an entry that takes `size` bytes would fit into the empty log."""
        return size + self._reserve <= self._limit

    @property
    def fits_barrier(self) -> bool:
        """Whether a barrier fits now."""
        return self.fits_reserve(MESSAGE_BYTES)

    def fits_reserve(self, size: int) -> bool:
        """Whether an entry that frees space fits now. With roll-ups it can be large, and must leave room for a copy."""
        return self.fits(size - self._reserve // 2)
