"""Lets each step of a chain of generators work on many rows before the next step takes over.

The processor then keeps a step's code in its caches, which saves about a third of the time of a table's conversion.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final, Protocol, TypeVar

from shoal.errors import InvalidRequest
from shoal.types import NewEvent
from shoal_host.event_files.lines import Lines

RUN_BYTES: Final = 32 * 1024
"""A run ends when the data of its events reach this size."""


class _HasEvent(Protocol):
    @property
    def event(self) -> NewEvent: ...


T = TypeVar("T", bound=_HasEvent)


def in_runs(rows: Iterable[T], lines: Lines) -> Iterator[T]:
    """Yield the rows that come from `lines`. Those of a pipe are not read ahead, because they must not wait."""
    return chain.from_iterable(_runs(rows)) if lines.is_file else iter(rows)


def _runs(rows: Iterable[T]) -> Iterator[list[T]]:
    run: list[T] = []
    run_bytes = 0
    try:
        for row in rows:
            run.append(row)
            run_bytes += len(row.event.data)
            if run_bytes >= RUN_BYTES:
                yield run
                run = []
                run_bytes = 0
    except InvalidRequest:
        yield run  # The next step may find a fault in an earlier line, and the first one is to be reported.
        raise
    yield run
