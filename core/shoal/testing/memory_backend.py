"""What a `MemoryStore` has in place of a node: a log that keeps nothing, and a SQLite database in memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar, TypeVarTuple

from shoal.errors import InvalidRequest
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.model.machine.subscriptions import RowCounts
from shoal.raft.log import Configuration
from shoal.storage.engine.sql_view import fetch_one
from shoal.storage.engine.store_db import StoreDb
from shoal.storage.queries import queries
from shoal.store.common.ports import ApplyEntry, Hit, Need, Proposed, ReadSet, Search

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class InstantLog:
    """Commits each entry at once. Implements `Leadership`, and what a sequencer uses of `Consensus`."""

    role = "leader"
    leader = "memory"
    term = 1
    configuration = Configuration(feature_level=LATEST_LEVEL)
    serves = has_decided_all = True
    has_others = False

    def __init__(self) -> None:
        self._index = 0

    def propose(self, _payload: bytes, done: Callable[[Proposed], None], **_: bool) -> None:
        """Give the entry the next index."""
        self._index += 1
        done(Proposed(self._index, self.term))

    def require_leader(self) -> None:
        """Return, because there is always a leader."""

    async def read_index(self, *, confirmed: bool) -> int:  # noqa: ARG002 - there is no other node to ask
        """Return the index of the last entry."""
        return self._index


class MemoryDatabase:
    """A store's real tables and queries, used on the caller's thread. Implements `Applier`, `Fetcher` and `Reader`."""

    backlog = 0

    def __init__(self) -> None:
        self._store = StoreDb(Path(":memory:"), cache_bytes=0, vfs="memdb")
        self.committed: Callable[[int, int], None] = lambda _index, _position: None
        """Called after each commit, with the index of the last entry and the position of the last event."""

    def parked_counts(self) -> dict[str, RowCounts]:
        """The rows in the table `parked` of each subscription that has any."""
        return dict(self._store.parked_counts)

    def apply(self, entries: Sequence[ApplyEntry]) -> None:
        """Write and commit the changes of `entries`, and remove the rows of the events that they delete."""
        store = self._store
        last = entries[-1]
        for entry in entries:
            for part in entry.stores:
                store.apply(part.changes, part.state)
        store.reclaimer.stop_waiting()
        while store.reclaiming:
            store.reclaim()
        store.commit(last.index, last.term)
        self.committed(last.index, store.state.position)

    def fetch(self, needs: Sequence[Need], done: Callable[[dict[str, ReadSet]], None]) -> None:
        """Read the data that the state machine needs, and pass it to `done`."""
        done({need.store: fetch_one(self._store.connection, need) for need in needs})

    async def first_match(self, search: Search) -> Hit | None:
        """Find the first event that matches an append condition."""
        return await self.run(
            queries.first_match, search.query, search.low, search.high, search.hidden, search.removed
        )

    async def run(self, query: Callable[[Any, *Ts], T], *arguments: *Ts, **_timeout: int) -> T:
        """Run a query, which never times out."""
        return query(self._store.connection, *arguments)

    run_on_writer = run


class NoArchives:
    """Refuses every archive. No policy can therefore name one, and the rest of `Archives` is never used."""

    def require(self, name: str, **_: bool) -> None:
        """Raise InvalidRequest."""
        raise InvalidRequest(
            f"a MemoryStore has no archive {name!r}: to test archives, use shoal.open", pointer="archive"
        )


class NoSummaries:
    """Keeps no summaries, so every time series is computed from its events."""

    async def series(self, *_: object) -> None:
        """Return None, which means that the series has no summaries."""

    async def wait_built(self) -> None:
        """Return, because nothing is built."""
