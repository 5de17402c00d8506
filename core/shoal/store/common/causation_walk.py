"""Follows causation ids from event to event. The caller supplies the lookups, so this module does no I/O."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final, Protocol, TypeVar

import msgspec

from shoal.accel import graph
from shoal.base.ids import unpack
from shoal.errors import Ambiguous, InvalidRequest, NotFound
from shoal.model.machine.sizes import row_bytes
from shoal.model.reads.related_ids import CAUSATION, CORRELATION, related_ids
from shoal.model.rows import EVENT_ID, METADATA, METADATA_TYPE, POSITION, STREAM_ID, VERSION, Row
from shoal.types import MAX_VERSION, DefaultCount, Event

MAX_EVENTS: Final = 10_000
"""The maximum number of events in a causation chain or graph, and therefore also its maximum depth."""
NO_CAUSE: Final = "no-cause"
"""The `reason` of the NotFound error raised when asking for the cause of an event without a causation id."""
_CANDIDATES: Final = 100


class TracedEvent(Event):
    """An event in a chain or graph of causes.

    `ambiguous` is true if the event was chosen as a cause from several events that have the same id.
    """

    ambiguous: bool = False


class Chain(msgspec.Struct, frozen=True):
    """An event and its causes, from the root cause onwards. The chain can be used like its list `events`.

    If the first event itself has a cause, another field says why that cause is not included:

    - `cycle`: the cause is already in the chain.
    - `truncated`: the chain reached its limit of events or bytes.
    - `missing_cause`: no readable event has the cause's id, which this field holds.
    """

    events: list[TracedEvent]
    cycle: bool = False
    truncated: bool = False
    missing_cause: str | None = None

    def __iter__(self) -> Iterator[TracedEvent]:
        return iter(self.events)

    def __len__(self) -> int:
        return len(self.events)

    def __getitem__(self, index: int) -> TracedEvent:
        return self.events[index]


class Edge(msgspec.Struct, frozen=True):
    """The event `cause` caused the event `effect`. Ids may repeat across streams, but positions are unique."""

    cause: str
    effect: str
    cause_position: int
    effect_position: int


class Graph(msgspec.Struct, frozen=True):
    """A causation graph: `nodes` are events in position order, and `edges` lead from causes to effects.

    A lost event could have belonged to any graph, so `nodes` includes the store's placeholders, without edges.

    `root` is the id of the first cause. The other fields mean the same as in `Chain`.
    """

    nodes: list[TracedEvent]
    edges: list[Edge]
    root: str
    cycle: bool = False
    truncated: bool = False
    missing_cause: str | None = None


class Lookups(Protocol):
    """Finds the events that the caller may read, in one consistent state of a store."""

    def positions_of(self, event_id: str, stream_id: str | None = None) -> list[int]:
        """Return the ascending positions of the events with this id, in all streams or in one."""

    def row_at(self, position: int) -> Row:
        """Return the event at a position that `positions_of` returned."""

    def related(self, key: str, value: str, low: int, high: int) -> Iterator[Row]:
        """Yield the events from position `low` to `high` whose metadata has `value` under `key`, in order."""

    def placeholders(self, low: int, high: int, count: int) -> list[Row]:
        """Return the first `count` placeholders of lost events from position `low` to `high`."""


def find(lookups: Lookups, event_id: str, stream_id: str | None) -> Row:
    """Return the one event with this id. Raises NotFound and Ambiguous."""
    positions = lookups.positions_of(event_id, stream_id)
    return only_row(event_id, len(positions), map(lookups.row_at, positions[:_CANDIDATES]))


def only_row(event_id: str, count: int, rows: Iterator[Row]) -> Row:
    """Return the only event with `event_id`. `rows` yields the matching events, and `count` is their number.

    Raises NotFound if there are none, and Ambiguous if there are several.
    """
    if not count:
        raise NotFound(f"no event has the id {event_id!r}", event_id=event_id)
    if count > 1:
        raise Ambiguous(
            f"{count} streams have an event {event_id!r}; pass stream= to choose the stream",
            candidates=[{"stream_id": row[STREAM_ID], "version": row[VERSION]} for row in rows],
        )
    return next(rows)


def _causation_id(row: Row) -> str | None:
    return related_ids(row[METADATA], row[METADATA_TYPE]).get(CAUSATION)


def _cause_among(positions: list[int], effect: int) -> int:
    """Pick the cause of the event at position `effect`, when several events have the cause's id.

    `positions` lists those events. Return the last position before `effect`. If there is none, return the first
    position.
    """
    return positions[max(0, bisect_left(positions, effect) - 1)]


def effect_range(lookups: Lookups, row: Row) -> tuple[int, int]:
    """Return the range of positions to search for the events that `row` caused directly.

    Several events can have the same id as `row`. Outside the range, a `causation_id` with that id refers to one of
    those other events.
    """
    positions = lookups.positions_of(unpack(row[EVENT_ID]))
    index = bisect_left(positions, row[POSITION])
    # This inverts `_cause_among`. The first event with the id also gets the effects that were stored before it.
    first = row[POSITION] + 1 if index else 1
    last = positions[index + 1] if index + 1 < len(positions) else MAX_VERSION
    return first, last


def cause_of(lookups: Lookups, row: Row) -> TracedEvent:
    """Return the cause of an event. Raises NotFound, with the `reason` `no-cause` or `missing-cause`."""
    event_id = unpack(row[EVENT_ID])
    cause_id = _causation_id(row)
    if cause_id is None:
        raise NotFound(f"the event {event_id!r} has no causation_id in its metadata", reason=NO_CAUSE)
    positions = lookups.positions_of(cause_id)
    if not positions:
        raise NotFound(
            f"the event {event_id!r} names the cause {cause_id[:200]!r}, but no readable event has that id",
            reason="missing-cause",
        )
    return TracedEvent.of_row(
        lookups.row_at(_cause_among(positions, row[POSITION])), ambiguous=len(positions) > 1
    )


class Walk:
    """Follows causation links to build a chain or graph of events, up to `limit` events or `max_bytes` bytes."""

    def __init__(self, lookups: Lookups, limit: int, max_bytes: int) -> None:
        self._lookups = lookups
        self._limit = min(limit, MAX_EVENTS)
        self._left_bytes = max_bytes
        self._rows: dict[int, Row] = {}
        self._causes: dict[int, int] = {}
        """Maps the position of an event to that of its cause."""
        self._ambiguous: set[int] = set()
        self._truncated = False
        self._missing_cause: str | None = None

    def chain(self, row: Row) -> Chain:
        """Return an event and its causes. If the chain is too long, the most distant causes are left out."""
        first = self._add_causes(row)
        events = self._events(reversed(self._rows))
        # If even the most distant cause has a cause within the chain, they form a cycle.
        return Chain(events, first in self._causes, self._truncated, self._missing_cause)

    def graph(self, event_or_correlation_id: str, stream_id: str | None) -> Graph:
        """Return the causation graph around an event: its root cause, and everything that the root caused.

        If no event has the given id, treat it as a correlation id and return the graph of the correlated events.
        """
        if stream_id is None and not self._lookups.positions_of(event_or_correlation_id):
            self._add_correlated(event_or_correlation_id)
        if self._rows:
            root = None
        else:
            root = self._add_causes(find(self._lookups, event_or_correlation_id, stream_id))
            # Start with the requested event, so that its effects are included even if a size limit truncates the graph.
            for position in list(self._rows):
                self._add_effects(position)
        nodes = sorted(self._rows)
        pairs = graph.build_edges([(position, self._causes.get(position)) for position in nodes])
        ids = {position: unpack(row[EVENT_ID]) for position, row in self._rows.items()}
        return Graph(
            self._events(nodes),
            [Edge(ids[cause], ids[effect], cause, effect) for cause, effect in pairs],
            # Correlated events have no given root. Take the earliest without a cause, or in a cycle the earliest of
            # all.
            ids[root or min(graph.find_roots(nodes, pairs) or nodes)],
            graph.has_cycle(nodes, pairs),
            self._truncated,
            self._missing_cause,
        )

    def _events(self, positions: Iterable[int]) -> list[TracedEvent]:
        return [TracedEvent.of_row(self._rows[at], ambiguous=at in self._ambiguous) for at in positions]

    def _add(self, row: Row) -> bool:
        """Add an event, unless a limit has been reached. Returns whether it was added."""
        if len(self._rows) >= self._limit or self._left_bytes < 0:
            self._truncated = True
            return False
        self._rows[row[POSITION]] = row
        self._left_bytes -= row_bytes(row)
        return True

    def _resolve(self, row: Row) -> int | None:
        """Return the position of an event's cause, or None if it has none or the cause is missing."""
        cause_id = _causation_id(row)
        if cause_id is None:
            return None
        positions = self._lookups.positions_of(cause_id)
        if not positions:
            self._missing_cause = self._missing_cause or cause_id
            return None
        cause = _cause_among(positions, row[POSITION])
        if len(positions) > 1:
            self._ambiguous.add(cause)
        return cause

    def _add_causes(self, row: Row) -> int:
        """Add an event and its chain of causes to the graph. Returns the position of the furthest cause reached."""
        self._add(row)
        while (cause := self._resolve(row)) is not None:
            if cause in self._rows:
                self._causes[row[POSITION]] = cause
                break
            if not self._add(self._lookups.row_at(cause)):
                break
            self._causes[row[POSITION]] = cause
            row = self._rows[cause]
        return row[POSITION]

    def _add_effects(self, position: int) -> None:
        """Add the direct and indirect effects of an event, breadth first."""
        waiting = deque([position])
        while waiting and not self._truncated:
            cause = self._rows[waiting.popleft()]
            low, high = effect_range(self._lookups, cause)
            for row in self._lookups.related(CAUSATION, unpack(cause[EVENT_ID]), low, high):
                if row[POSITION] in self._rows:
                    continue
                if not self._add(row):
                    return
                # The range is narrower than the whole store only if other events have the cause's id.
                if (low, high) != (1, MAX_VERSION):
                    self._ambiguous.add(cause[POSITION])
                self._causes[row[POSITION]] = cause[POSITION]
                waiting.append(row[POSITION])

    def _add_correlated(self, correlation_id: str) -> None:
        for row in self._lookups.related(CORRELATION, correlation_id, 1, MAX_VERSION):
            if not self._add(row):
                return
            if (cause := self._resolve(row)) is not None:
                self._causes[row[POSITION]] = cause


_Trace = TypeVar("_Trace", Chain, Graph)


def require_whole(found: _Trace, limit: int) -> _Trace:
    """Return a chain or a graph. Raises InvalidRequest if it is truncated, and the caller has given no limit."""
    if found.truncated and isinstance(limit, DefaultCount):
        raise InvalidRequest(
            f"the result has more than {MAX_EVENTS:,} events, or more bytes than the node's limits.page_bytes: pass a "
            "limit to get its first part, or walk it with get_cause and get_effects",
            pointer="limit",
        )
    return found
