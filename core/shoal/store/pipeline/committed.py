"""The queue of committed entries that other nodes proposed and that this node has not decided yet."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from shoal.raft.messages import Entry

ENOUGH_BYTES: Final = 16 * 1024 * 1024


class Committed:
    """Entries in the order of the log.

    If the databases are slower than the journal, its size is limited to `ENOUGH_BYTES`.
    """

    def __init__(self) -> None:
        self._entries: deque[Entry] = deque()
        self._bytes = 0

    def __bool__(self) -> bool:
        """Whether there are entries in the queue."""
        return bool(self._entries)

    @property
    def next_index(self) -> int:
        """The index of the first entry. Raises IndexError if there is none."""
        return self._entries[0].index

    @property
    def is_full(self) -> bool:
        """Whether the queue has reached its limit of memory."""
        return self._bytes >= ENOUGH_BYTES

    def add(self, entries: Sequence[Entry]) -> None:
        """Add entries at the end of the queue."""
        self._entries.extend(entries)
        self._bytes += sum(len(entry.data) for entry in entries)

    def take(self) -> Entry:
        """Remove and return the first entry."""
        entry = self._entries.popleft()
        self._bytes -= len(entry.data)
        return entry
