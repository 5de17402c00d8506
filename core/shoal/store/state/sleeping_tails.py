"""Lets a tail that has caught up sleep until a change concerns it, so that idle tails slow down no write."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple

from shoal.model.delivery.selectors import Routes, RowTest
from shoal.model.rows import Row
from shoal.store.state.memory import StoreMemory
from shoal.store.state.wakeup_index import WakeupIndex


class Interest(NamedTuple):
    """What a tail waits for. Each row that `matches` is on every one of the alternative sets of `routes`."""

    matches: RowTest
    routes: tuple[Routes, ...]


class Changes(NamedTuple):
    """A store's last position, and its count of deletes and cuts."""

    position: int
    deletes: int

    @classmethod
    def of(cls, memory: StoreMemory) -> Changes:
        """Return the changes that the store has had so far."""
        return cls(memory.state.position, memory.deletes)


class _Sleeper:
    def __init__(self, tails: SleepingTails, matches: RowTest) -> None:
        self._tails = tails
        self._matches = matches
        self.woken: asyncio.Future[int] = asyncio.get_running_loop().create_future()

    def receive(self, row: Row) -> None:
        if not self.woken.done() and self._matches(row):
            self.wake()

    def wake(self) -> None:
        if not self.woken.done():
            self.woken.set_result(self._tails.followed.position)


class SleepingTails:
    """The waiting tails of one store."""

    def __init__(self) -> None:
        self._index = WakeupIndex()
        self._sleepers: dict[_Sleeper, int] = {}
        """Each tail, with the position beyond which it wants to know of removed events."""
        self._of_stream: dict[str | None, set[_Sleeper]] = {}
        self._memory: StoreMemory | None = None
        self.followed = Changes(0, 0)
        """The changes of `_memory` that the sleeping tails have been offered."""

    async def sleep(
        self, memory: StoreMemory, read: Changes, interest: Interest, stream_id: str | None, checked: int
    ) -> int:
        """Wait for a change beyond those that were `read`, and return a position up to which no later event matches.

        The wait ends with an event that matches, with a delete of `stream_id`, with the removal of any event beyond
        the position `checked`, and when the store closes.
        """
        if read != Changes.of(memory):
            return read.position
        self.follow(memory)
        sleeper = _Sleeper(self, interest.matches)
        # Many tails may share a type and differ by stream, or the reverse. They spread over the routes that differ.
        routes = min(interest.routes, key=self._index.listeners_on)
        self._index.join(routes, sleeper)
        self._sleepers[sleeper] = checked
        self._of_stream.setdefault(stream_id, set()).add(sleeper)
        try:
            return await sleeper.woken
        finally:
            self._index.leave(routes, sleeper)
            del self._sleepers[sleeper]
            self._of_stream[stream_id].remove(sleeper)
            if not self._of_stream[stream_id]:
                del self._of_stream[stream_id]

    def follow(self, memory: StoreMemory | None) -> None:
        """Wake the tails that the last log entry concerns. `memory` is None if the store has closed."""
        if self._sleepers:
            for sleeper in self._sleepers if memory is None else self._offer(memory):
                sleeper.wake()
        self._memory = memory
        if memory is not None:
            self.followed = Changes.of(memory)

    def _offer(self, memory: StoreMemory) -> Iterable[_Sleeper]:
        """Offer the new rows to the tails, and return the tails that must wake for another reason."""
        position, deletes = self.followed
        count = memory.deletes - deletes
        if memory is not self._memory or count > len(memory.last_deleted):
            return self._sleepers
        self._index.appended([*memory.tail.between(position + 1, memory.state.position, backward=False)])
        if not count:
            return ()
        deleted = islice(reversed(memory.last_deleted), count)
        removed = memory.cuts.of_store.position
        return [
            *(sleeper for stream_id in deleted for sleeper in self._of_stream.get(stream_id, ())),
            *(sleeper for sleeper, checked in self._sleepers.items() if checked < removed),
        ]
