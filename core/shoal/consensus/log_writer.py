"""Writes Raft's entries, term and vote to the journal, and decides which writes may use the disk's reserve."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from shoal.consensus.ports import Log
from shoal.errors import DiskFull
from shoal.raft.log import Kind
from shoal.raft.messages import Ready


class LogWriter:
    """Its methods run on the journal's thread. `give_reserve` frees the space that is kept for a full disk."""

    def __init__(self, log: Log, give_reserve: Callable[[], None]) -> None:
        self._log = log
        self._give_reserve = give_reserve

    def reserve_space(self, size: int, *, use_reserve: bool) -> None:
        """Reserve space before an entry is proposed, since an entry that followers have cannot be withdrawn."""
        try:
            self._log.reserve_space(size, use_reserve=use_reserve)
        except DiskFull:
            if not use_reserve:
                raise
            self._give_reserve()
            self._log.reserve_space(size, use_reserve=True)

    def persist(self, ready: Ready) -> int:
        """Write durably, and return the duration of the sync in nanoseconds. Raises DiskFull, OSError.

        Only writes without events may use the reserve: Raft cannot do without them.
        """
        records: list[tuple[Kind, int, int, bytes]] = []
        state = ready.hard_state
        if state is not None:
            records.append((Kind.HARD_STATE, 0, state.term, msgspec.msgpack.encode(state)))
        own = not any(entry.kind == Kind.NORMAL for entry in ready.entries)
        records.extend((Kind(e.kind), e.index, e.term, e.data) for e in ready.entries)
        try:
            return self._log.append_records(records, use_reserve=own)
        except DiskFull:
            if not own:
                raise
            self._give_reserve()
            return self._log.append_records(records, use_reserve=True)
