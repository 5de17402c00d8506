"""The in-memory part of the Raft log: terms, recent entries, and the durable and commit indexes.

The full log is in the journal. An entry is cached here while it is not durable yet or a member still lacks it, up to
`CACHE_BYTES` in total. The terms of all entries are kept, run-length encoded.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise

import msgspec

from shoal.raft.entry_ids import EntryId, are_incompatible
from shoal.raft.errors import ProtocolViolation
from shoal.raft.log import Configuration
from shoal.raft.messages import CONFIGURATION, Entry

CACHE_BYTES = 8 * 1024 * 1024
MESSAGE_BYTES = 1024 * 1024
"""The size limit for the entries in one message. A larger entry is sent alone."""

NO_CONFIGURATION = Configuration()
_decode_configuration = msgspec.msgpack.Decoder(Configuration).decode
encode_configuration = msgspec.msgpack.encode
"""Encodes a configuration as the data of a log entry."""


class LogStart(msgspec.Struct):
    """The state of the log at startup, as read from the journal.

    - `terms` lists (first index, term) for each run of entries with the same term, starting at `first_index`.
    - `configurations` lists (index, configuration) pairs, starting with the configuration in force at `applied`.
    - `entries` are the latest entries, without gaps.
    - `applied` is the last index applied to the databases, so it is known to be committed.
    - `committed` is the last index that the entries themselves prove to be committed.

    On a node without a state machine, `applied` is the last index dropped from the journal, and there may be a gap
    between `applied` and `entries`.
    """

    first_index: int = 1
    previous_term: int = 0
    terms: Sequence[tuple[int, int]] = ()
    last_index: int = 0
    entries: Sequence[Entry] = ()
    configurations: Sequence[tuple[int, Configuration]] = ()
    applied: int = 0
    committed: int = 0


class LogView:
    """The Raft log as the Raft core sees it.

    `durable` is the last index synced to this node's disk, and `commit` is the commit index. `delivered` is the last
    index handed to the driver to be applied. `configuration` is the latest one in the log, committed or not (thesis
    4.1), and `configuration_index` is its index.
    """

    def __init__(self, start: LogStart) -> None:
        self.first_index = start.first_index
        # `previous_term` is the term of the entry before the log, from the header of the journal's first segment. If a
        # leader replaced that entry after the header was written, `terms` has a run that begins before `first_index`,
        # and the term of that run is the right one.
        earlier = [start.previous_term, *(term for index, term in start.terms if index < start.first_index)]
        kept = [(index, term) for index, term in start.terms if index >= start.first_index]
        # `_terms[n]` is the term of the entries from index `_starts[n]` up to the next start. The first run begins at
        # the entry before the log, of which only the term is known.
        self._starts = [start.first_index - 1, *(index for index, _ in kept)]
        self._terms = [earlier[-1], *(term for _, term in kept)]
        self.last_index = start.last_index
        self._entries = list(start.entries)
        self._bytes = sum(len(entry.data) for entry in self._entries)
        self._configurations = list(start.configurations)
        self._use_latest_configuration()
        self.durable = start.last_index
        self.commit = max(start.applied, start.committed)
        # Only cached entries can be delivered. A witness applies nothing, so it may skip those before the cache.
        self.delivered = max(start.applied, start.last_index - len(self._entries))
        self._to_disk = start.last_index
        """The last entry that was handed to the driver for saving. It need not be durable yet."""

    # -- queries ---------------------------------------------------------------------------------

    @property
    def last_term(self) -> int:
        """Term of the last entry."""
        return self._terms[-1]

    def term_at(self, index: int) -> int | None:
        """The term of an entry, or None if the entry is not in the log."""
        if not self.first_index - 1 <= index <= self.last_index:
            return None
        return self._terms[bisect_right(self._starts, index) - 1]

    def contradicts(self, index: int, term: int) -> bool:
        """Return whether a log with this entry must have forked from the committed entries here."""
        # Compare with the committed entry that is closest to `index`, among those whose terms are still known.
        nearest = max(min(index, self.commit), self.first_index - 1)
        return are_incompatible(
            (index, term), (nearest, self._terms[bisect_right(self._starts, nearest) - 1])
        )

    def term_bounds(self) -> list[EntryId]:
        """Return the committed entries on both sides of each change of term, in order."""
        # These entries imply the terms of all between them. `shoal.node.forks` saves them, so that it can still detect
        # a fork after the journal has dropped the entries.
        changes = zip(self._starts[1:], pairwise(self._terms), strict=True)
        return [
            entry_id
            for start, (before, term) in changes
            if start <= self.commit
            for entry_id in ((start - 1, before), (start, term))
        ]

    def last_of_term_at_most(self, index: int, term: int) -> int:
        """Return the highest index up to `index` with a term of at most `term`. Used to find where two logs match."""
        index = min(index, self.last_index)
        while index >= self.first_index:
            run = bisect_right(self._starts, index) - 1
            if self._terms[run] <= term:
                break
            index = self._starts[run] - 1
        return index

    def is_no_newer_than(self, last_index: int, last_term: int) -> bool:
        """Return whether a log ending at (`last_index`, `last_term`) is at least as up to date as ours (5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    @property
    def committed_configuration(self) -> Configuration:
        """The latest committed configuration. It includes a leaving member until the removal is committed."""
        return self._latest_committed()[1]

    @property
    def committed_configuration_index(self) -> int:
        """The index of the latest committed configuration."""
        return self._latest_committed()[0]

    def _latest_committed(self) -> tuple[int, Configuration]:
        # A leader appends a configuration only when the one before it is committed. That says more than `commit`, which
        # a restart sets back to the last entry in the databases.
        found = self._configurations
        if found and found[-1][0] <= self.commit:
            return found[-1]
        return found[-2] if len(found) > 1 else (0, NO_CONFIGURATION)

    @property
    def cached_from(self) -> int:
        """The index of the first entry that is cached in memory."""
        return self.last_index - len(self._entries) + 1

    def from_index(self, index: int, max_bytes: int = MESSAGE_BYTES) -> list[Entry] | None:
        """Return up to `max_bytes` of entries (at least one) from `index` on, or None if `index` is not cached."""
        skipped = index - self.cached_from
        if skipped < 0:
            return None
        found: list[Entry] = []
        size = 0
        for place in range(skipped, len(self._entries)):
            entry = self._entries[place]
            size += len(entry.data)
            if found and size > max_bytes:
                break
            found.append(entry)
        return found

    # -- changing --------------------------------------------------------------------------------

    def append(self, entries: Iterable[Entry]) -> None:
        """Append entries to the log."""
        for entry in entries:
            if entry.term != self._terms[-1]:
                self._starts.append(entry.index)
                self._terms.append(entry.term)
            self._entries.append(entry)
            self._bytes += len(entry.data)
            self.last_index = entry.index
            if entry.kind == CONFIGURATION:
                self._configurations.append((entry.index, _decode_configuration(entry.data)))
                self._use_latest_configuration()

    def _use_latest_configuration(self) -> None:
        latest = self._configurations[-1] if self._configurations else (0, NO_CONFIGURATION)
        self.configuration_index, self.configuration = latest

    def merge(self, prev_index: int, entries: Sequence[Entry]) -> None:
        """Merge a leader's entries into the log after `prev_index`, the index at which both logs agree.

        The log is truncated only at an entry whose term conflicts (paper, figure 2, AppendEntries 3), because matching
        entries may have been acknowledged. Raises ProtocolViolation if the conflicting entry is committed.
        """
        for offset, entry in enumerate(entries):
            if entry.index != prev_index + 1 + offset:
                raise ProtocolViolation(f"entry {entry.index} arrived instead of {prev_index + 1 + offset}")
        for offset, entry in enumerate(entries):
            if entry.index > self.last_index:
                self.append(entries[offset:])
                return
            # None means that the entry precedes the log. It was committed and dropped, so it cannot conflict.
            if self.term_at(entry.index) not in (entry.term, None):
                self._truncate(entry.index)
                self.append(entries[offset:])
                return

    def _truncate(self, index: int) -> None:
        if index <= self.commit:
            raise ProtocolViolation(
                f"entry {index} would be replaced, but the log is committed up to {self.commit}"
            )
        # `index - cached_from` is negative if the cache starts after `index`. That can happen on a node without a state
        # machine, such as a witness.
        kept = max(0, index - self.cached_from)
        self._bytes -= sum(len(entry.data) for entry in self._entries[kept:])
        del self._entries[kept:]
        self.delivered = min(self.delivered, index - 1)
        self.last_index = index - 1
        while self._starts[-1] >= index:
            self._starts.pop()
            self._terms.pop()
        while self._configurations and self._configurations[-1][0] >= index:
            self._configurations.pop()
        self._use_latest_configuration()
        self.durable = min(self.durable, index - 1)
        self._to_disk = min(self._to_disk, index - 1)

    # -- disk ------------------------------------------------------------------------------------

    def take_unsaved(self) -> list[Entry]:
        """Take the entries that have not yet been given to the driver to persist."""
        if self._to_disk == self.last_index:
            return []
        unsaved = self._entries[self._to_disk + 1 - self.cached_from :]
        self._to_disk = self.last_index
        return unsaved

    def saved(self, entries: Sequence[Entry]) -> None:
        """Mark `entries` as durable, except any that a leader replaced while the driver was persisting them."""
        for entry in reversed(entries):
            if self.term_at(entry.index) == entry.term:
                self.durable = max(self.durable, entry.index)
                return

    def take_committed(self, replicated: int) -> list[Entry]:
        """Return the next entries to apply: those that are committed, locally durable and not returned before.

        `replicated` is the index up to which all members store the log. The cache may evict entries up to that index.
        """
        through = min(self.commit, self.durable)
        if through <= self.delivered:
            return []
        offset = self.delivered + 1 - self.cached_from
        entries = self._entries[offset : offset + through - self.delivered]
        self.delivered = through
        self._trim(replicated)
        return entries

    def _trim(self, replicated: int) -> None:
        """Evict the cached entries up to index `replicated`, and later entries too if the cache is too large.

        Only entries that are applied and durable are evicted.
        """
        through = min(self.delivered, self.durable, self._to_disk)
        # A cache that is too large shrinks to half its limit. Otherwise its size causes no eviction.
        target_bytes = CACHE_BYTES // 2 if self._bytes > CACHE_BYTES else self._bytes
        dropped = 0
        index = self.cached_from
        while index + dropped <= through and (index + dropped <= replicated or self._bytes > target_bytes):
            self._bytes -= len(self._entries[dropped].data)
            dropped += 1
        if dropped:
            del self._entries[:dropped]

    def dropped(self, first_index: int) -> None:
        """Record that the journal now begins at `first_index`."""
        previous_term = self.term_at(first_index - 1)
        if previous_term is None or first_index <= self.first_index:
            return
        run = bisect_right(self._starts, first_index - 1) - 1
        self._starts[: run + 1] = [first_index - 1]
        self._terms[: run + 1] = [previous_term]
        self.first_index = first_index
        # The last configuration before the log stays, because it is in force at the first entry.
        while len(self._configurations) > 1 and self._configurations[1][0] < first_index:
            self._configurations.pop(0)
