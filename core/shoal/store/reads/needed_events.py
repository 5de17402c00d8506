"""Counts the events that subscriptions still need among those that are about to be removed."""

# For example, a stream with versions 0 to 99 is to be deleted. A subscription has settled 0 to 59, of which it has
# parked one, and its consumers hold 60 to 69. Those ten are *handed out*, and can still be processed. The `Loss` is
# therefore one parked event and the versions 70 to 99. Each of the ten that is given back later is a further loss.
#
# `count_needed` offers the rows to a `Needed` for each subscription that they may concern, and `finish` has the result.
# `state` is the subscription's replicated progress. A `Delivery`, if this node has one, is its progress in memory,
# which may be further ahead.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from shoal.errors import DatabaseCorrupt, Timeout
from shoal.model.delivery.losses import Loss
from shoal.model.delivery.selectors import Selector, named_in, selects
from shoal.model.machine.subscriptions import SubscriptionChanged, SubscriptionState
from shoal.model.rows import POSITION, VERSION, Row
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.retention_holds import PAGE, SCAN_LIMIT, backlogs
from shoal.types import MAX_VERSION

COUNTING_MS: Final = 2_000
"""How long a removal may wait for the exact count. The rest is estimated."""
UNDECIDED_EVENTS: Final = 1_000


class Needed:
    """The events of one stream that one subscription needs.

    Consumers keep working during the count. So the first `UNDECIDED_EVENTS`, and all that are handed out, are judged
    only at the removal.
    """

    def __init__(self, context: StoreContext, state: SubscriptionState, stream_id: str) -> None:
        self.state = state
        self.selector = context.selectors.of(state)
        self.parked: set[int] = set()
        """The positions of the undecided events that are parked."""
        # The versions from 0 to -1 are an empty range.
        self.loss = Loss(state.name, stream_id, 0, -1)
        self._delivery_of = context.delivery_of
        self._undecided: list[tuple[int, int]] = []
        """The position and the version of each event that the subscription may need, and that is not in `loss` yet."""

    @property
    def reached(self) -> int:
        """The position up to which the subscription needs only its parked events."""
        delivery = self._delivery_of(self.state.name)
        return max(self.state.checkpoint, 0 if delivery is None else delivery.settled_through)

    @property
    def is_empty(self) -> bool:
        """Whether the subscription has needed none of the events that were offered."""
        return not (self._undecided or self.loss.events)

    def offer(self, rows: Iterable[Row]) -> None:
        """Take the stream's next rows."""
        reached = self.reached
        # An event stays parked even if a new selector no longer selects it.
        self._undecided += [
            (row[POSITION], row[VERSION])
            for row in rows
            if row[POSITION] in self.parked or (row[POSITION] > reached and selects(self.selector, row))
        ]
        if len(self._undecided) > UNDECIDED_EVENTS:
            self._undecided[UNDECIDED_EVENTS:] = self._decide(self._undecided[UNDECIDED_EVENTS:])

    def finish(self, report: Callable[[Loss], None]) -> Loss:
        """Return the loss. If a consumer gives back an event that it has now, `report` gets a further one."""
        handed_out = dict(self._decide(self._undecided))
        if (delivery := self._delivery_of(self.state.name)) is not None:
            for position, version in self._undecided:
                loss = Loss(
                    self.state.name, self.loss.stream_id, version, version, events=1, erased=self.loss.erased
                )
                delivery.note_removal(position, partial(report, loss) if position in handed_out else None)
        return self.loss

    def outstanding(self) -> Iterator[tuple[int, bool]]:
        """Yield the version of each undecided event that a removal would lose now, and whether it is parked."""
        for position, version in self._needed(self._undecided, self._handed_out()):
            yield version, position in self.parked

    def _handed_out(self) -> set[int]:
        delivery = self._delivery_of(self.state.name)
        return set() if delivery is None else delivery.leases.handed_out()

    def _needed(self, events: Sequence[tuple[int, int]], handed_out: set[int]) -> Iterator[tuple[int, int]]:
        reached = self.reached
        settled = {*self.state.settled}
        for position, version in events:
            is_due = position > reached and position not in settled
            if position not in handed_out and (is_due or position in self.parked):
                yield position, version

    def _decide(self, events: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
        """Add the needed ones among `events` to the loss, and return those that are handed out."""
        if not events:
            return []
        handed_out = self._handed_out()
        for position, version in self._needed(events, handed_out):
            if position in self.parked:
                self.parked.remove(position)
                self.loss.add_parked(1)
            else:
                self.loss.add_versions(version, version)
        return [each for each in events if each[0] in handed_out]


class Counts:
    """The counts of one removal. A subscription gets its count only when an event may concern it."""

    def __init__(self, context: StoreContext, stream_id: str, states: Iterable[SubscriptionState]) -> None:
        self._context = context
        self._states = context.memory.subscriptions
        self.stream_id = stream_id
        # A projection's subscription is up to a minute behind its tables, so it cannot tell what they have lost.
        self.selectors: dict[str, Selector] = {
            state.name: selector
            for state, selector in context.selectors.of_stream(states, stream_id, context.parked())
            if not state.is_projection
        }
        """The subscriptions that may need any event of the stream."""
        self._begun: dict[str, Needed] = {}

    def __iter__(self) -> Iterator[Needed]:
        return iter([*self._begun.values()])

    def begin(self, names: Iterable[str]) -> list[Needed]:
        """Return the counts of those among the named subscriptions that may need the stream."""
        names = [name for name in names if name in self.selectors]
        for name in names:
            if name not in self._begun:
                self._begun[name] = Needed(self._context, self._states[name], self.stream_id)
        return [self._begun[name] for name in names]

    def concerned_by(self, rows: Sequence[Row]) -> list[Needed]:
        """Return the counts that must be offered these rows."""
        is_named = named_in(rows)
        return self.begin(
            name for name, selector in self.selectors.items() if name in self._begun or is_named(selector)
        )

    def follow(self, change: SubscriptionChanged) -> None:
        """Take over a subscription's new state, so that its count is decided on the latest one."""
        if change.park or change.state.name in self._begun:
            for count in self.begin([change.state.name]):
                count.state = change.state
                count.parked.update(each.position for each in change.park)
                count.parked.difference_update(change.unpark)

    def drop(self, names: Iterable[str]) -> None:
        """Stop counting for these subscriptions."""
        for name in names:
            self.selectors.pop(name, None)
            self._begun.pop(name, None)

    def clear(self) -> None:
        """Stop counting."""
        self.selectors.clear()
        self._begun.clear()


async def count_needed(
    context: StoreContext,
    counts: Counts,
    first: int,
    end: int,
    before_more: Callable[[], None] | None = None,
) -> None:
    """Offer the versions from `first` to `end - 1` to `counts`. Only those that one may need are read.

    With `before_more`, the search for those that need anything has no time limit. That function is called between two
    steps instead, and may raise to end the count.
    """
    read = context.read_applied
    queries = context.queries
    deadline_ms = context.now_ms() + COUNTING_MS
    # This comes first, because an event that is parked during the next query lets the subscription move on.
    states = context.memory.subscriptions
    reached = min((states[name].checkpoint for name in counts.selectors), default=MAX_VERSION)
    stream_id = counts.stream_id

    def search(connection: Any) -> tuple[Mapping[str, int], int | None]:
        after = queries.version_after(connection, stream_id, reached)
        return queries.parked_between(connection, stream_id, first, end), after

    parked, after = await read(search)
    # `parked` counts each subscription's parked events among these versions. They can lie before its checkpoint, so the
    # read then begins at `first`. Otherwise it begins after the position of the slowest subscription.
    at = first if counts.begin(parked) else max(first, after or 0)
    with suppress(DatabaseCorrupt, Timeout):  # Unreadable events must be removable.
        while at < end and context.now_ms() < deadline_ms:
            if not (rows := await read(queries.stream_rows, stream_id, at, end - 1, PAGE)):
                return  # another call has removed them
            for each in counts.concerned_by(rows):
                if each.state.name in parked:
                    positions = [row[POSITION] for row in rows]
                    each.parked.update(await read(queries.parked_among, each.state.name, positions))
                each.offer(rows)
                await asyncio.sleep(0)
            if (at := rows[-1][VERSION] + 1) < end and before_more is not None:
                before_more()
    if at < end:
        await _estimate(context, counts.begin(counts.selectors), stream_id, at, end, before_more)


async def _estimate(
    context: StoreContext,
    counts: Sequence[Needed],
    stream_id: str,
    first: int,
    end: int,
    before_more: Callable[[], None] | None,
) -> None:
    """Count all these versions as needed, unless a subscription has passed them or selects other types or tags."""
    read = context.read_applied
    queries = context.queries
    behind = {each.state.name for each in counts}
    with suppress(TimeoutError, Timeout, DatabaseCorrupt):
        async with asyncio.timeout(COUNTING_MS / 1_000 if before_more is None else None):
            found = set[str]()
            for low in range(first, end, SCAN_LIMIT):
                step = await backlogs(context, stream_id, low, min(end, low + SCAN_LIMIT))
                found.update(each.subscription for each in step)
                if before_more is not None:
                    before_more()
            behind = found
    parked = await read(queries.parked_between, stream_id, first, end)
    for each in counts:
        each.loss.add_parked(parked.get(each.state.name, 0))
        after = await read(queries.version_after, stream_id, each.reached)
        begin = max(first, after or 0)
        if begin < end and each.state.name in behind:
            each.loss.add_versions(begin, end - 1)
            each.loss.estimated = True
