"""Causes, effects and correlations in an in-memory store."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TypeVar

from shoal.accel.filter import compile_wildcard
from shoal.base.ids import pack
from shoal.model.reads.related_ids import related_ids
from shoal.model.rows import EVENT_ID, METADATA, METADATA_TYPE, POSITION, STREAM_ID, Row
from shoal.store.common.causation_walk import Lookups
from shoal.store.common.ports import Scope
from shoal.store.streams.causation import InProcessCausation
from shoal.testing.memory_state import Memory
from shoal.types import Consistency, Limits

T = TypeVar("T")


class _MemoryLookups:
    """Implements `Lookups` by scanning rows."""

    def __init__(self, rows: list[Row], scope: Scope) -> None:
        matchers = [compile_wildcard(pattern) for pattern in scope.patterns or ("*",)]
        self._rows = {row[POSITION]: row for row in rows if any(match(row[STREAM_ID]) for match in matchers)}

    def positions_of(self, event_id: str, stream_id: str | None = None) -> list[int]:
        packed = pack(event_id)
        return [
            at
            for at, row in self._rows.items()
            if row[EVENT_ID] == packed and stream_id in (None, row[STREAM_ID])
        ]

    def row_at(self, position: int) -> Row:
        return self._rows[position]

    def related(self, key: str, value: str, low: int, high: int) -> Iterator[Row]:
        for at, row in self._rows.items():
            if low <= at <= high and related_ids(row[METADATA], row[METADATA_TYPE]).get(key) == value:
                yield row


class MemoryCausation(InProcessCausation):
    """An in-memory `shoal.store.api.Causation`."""

    def __init__(self, memory: Memory, limits: Limits) -> None:
        super().__init__(limits)
        self._memory = memory

    async def _read_barrier(self, consistency: Consistency | None) -> None:
        """Return at once, because the store has no replicas."""

    async def _read(self, read: Callable[[Lookups], T]) -> T:
        return read(_MemoryLookups(self._memory.readable(), self._scope))
