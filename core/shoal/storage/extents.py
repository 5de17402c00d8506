"""Lets each query declare what it reads, so that none can serve an event that is known to be altered.

While such events are known, `shoal.storage.engine.damaged_reads` refuses every statement outside a declared query.
"""

# Suppose that damage has changed the event at position 70, and SQLite still returns it without an error. A read then
# runs with a `Guard` in `GUARD`. After each query that is decorated with `@reads`, the guard's `check` gets the query's
# `Extent`, and raises DatabaseCorrupt if the result depends on that event. A query of positions 1 to 50 still succeeds.
# Without a guard, the decorator only calls the query.

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any, Final, NamedTuple, TypeVar, cast

import apsw

from shoal.model.rows import Row
from shoal.model.series.series import SeriesQuery
from shoal.model.time.timestamps import Span
from shoal.store.common.ports import Bounds, ScanView
from shoal.types import Snapshot

Q = TypeVar("Q", bound=Callable[..., Any])


class Extent(NamedTuple):
    """What the result of a query depends on. The ranges are inclusive.

    - `versions`: all these events of `stream_id`.
    - `positions`: a search of these events, which may pass over an altered one. `series` says what it sums up.
    - `span` limits either range to a time, and `backward` is the direction in which the range is read.
    - `rows` and `snapshots`: what the query returns whole.
    """

    stream_id: str | None = None
    versions: tuple[int, int] | None = None
    positions: tuple[int, int] | None = None
    span: Span | None = None
    backward: bool = False
    series: SeriesQuery | None = None
    rows: Sequence[Row] = ()
    snapshots: Sequence[Snapshot] = ()


@dataclass(slots=True)
class Guard:
    """Watches one read.

    `depth` counts the declared queries that are running, and `failed` is the extent of the last one that raised.
    """

    altered: Sequence[tuple[int, int]]
    """Inclusive ranges of positions, whose beginnings and ends both ascend."""
    check: Callable[[Extent], None]
    depth: int = 0
    failed: Extent | None = None


GUARD: Final[ContextVar[Guard | None]] = ContextVar("guard", default=None)


def reads(extent: Callable[..., Extent]) -> Callable[[Q], Q]:
    """Declare a query. `extent` gets its result, or None if it failed, and then its arguments after the connection."""

    def declare(query: Q) -> Q:
        @wraps(query)
        def declared(connection: apsw.Connection, *arguments: Any, **named: Any) -> Any:
            if (guard := GUARD.get()) is None:
                return query(connection, *arguments, **named)
            guard.depth += 1
            try:
                found = query(connection, *arguments, **named)
                guard.check(extent(found, *arguments, **named))
            except Exception:
                guard.failed = extent(None, *arguments, **named)
                raise
            finally:
                guard.depth -= 1
            return found

        return cast("Q", declared)

    return declare


def no_payloads(*_: Any, **__: Any) -> Extent:
    """The extent of a query that reads only names, numbers of events, or tables that have their own hashes."""
    return Extent()


def only_sound(*_: Any) -> Extent:
    """The extent of a query that itself tests each event, with the functions below."""
    return Extent()


def about_stream(_found: Any, stream_id: str, *_: Any, **__: Any) -> Extent:
    """Like `no_payloads`, but an error can name the stream."""
    return Extent(stream_id)


def search(found: tuple[list[Row], int] | None, bounds: Bounds, span: Span | None = None) -> Extent:
    """The extent of a query that returns a page of rows, and the last position that it has searched."""
    # A full page ends the search early, so only the searched part counts. `part[:2]` is its low and high position.
    part = bounds if found is None else bounds.through(found[1])
    backward = bounds.direction == "backward"
    return Extent(positions=part[:2], span=span, backward=backward, rows=found[0] if found else ())


def of_series(_found: Any, view: ScanView, query: SeriesQuery) -> Extent:
    """The extent of a series, whether its values come from events or from cached summaries."""
    # `view.base` is the last position that is read from SQLite. Later events come from memory.
    return Extent(positions=(1, view.base), series=query)


def altered_ranges() -> Sequence[tuple[int, int]]:
    """Return the inclusive ranges of positions that the current read knows to be altered."""
    return () if (guard := GUARD.get()) is None else guard.altered


def is_altered(position: int) -> bool:
    """Whether the current read must not use the event at `position`."""
    ranges = altered_ranges()
    # This counts the ranges that begin at or before `position`. The last of them reaches furthest.
    index = bisect_left(ranges, (position + 1,))
    return index > 0 and position <= ranges[index - 1][1]


def without_altered(positions: list[int]) -> list[int]:
    """Return the positions of the events that the current read may use."""
    return [each for each in positions if not is_altered(each)] if altered_ranges() else positions


def sound_rows(connection: apsw.Connection, sql: str, bindings: Any) -> Iterator[Row]:
    """Select whole events one by one, also outside a declared query. Raises DatabaseCorrupt at an altered one."""
    rows: Iterator[Any] = _execute(connection, sql, bindings)
    return map(partial(_checked, connection), rows) if altered_ranges() else rows


@reads(only_sound)
def _execute(connection: apsw.Connection, sql: str, bindings: Any) -> apsw.Cursor:
    return connection.execute(sql, bindings)


@reads(lambda _, row: Extent(rows=[row]))
def _checked(_connection: apsw.Connection, row: Row) -> Row:
    # The decorator does the work, by passing the row to the guard.
    return row
