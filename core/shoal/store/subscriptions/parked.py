"""Finds, replays and skips the parked events of a subscription, whose only record is a table of the database."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager, nullcontext
from typing import TYPE_CHECKING

from shoal.errors import InvalidRequest
from shoal.model.machine.commands import Parked, ReplayParked, Settle
from shoal.model.machine.subscriptions import Owner, SubscriptionState
from shoal.model.rows import STREAM_ID, Row
from shoal.store.common.checks import check_range
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.loss_records import SKIPPED, Skipped, record
from shoal.store.subscriptions.ack_writer import COMMAND_BYTES, POSITION_BYTES, AckWriter
from shoal.types import MAX_VERSION, ParkedEvent, ParkedPage

if TYPE_CHECKING:
    from shoal.model.delivery.delivery import Delivery

REPLAY_ROWS = 1_000
CLEAR_STREAMS = 4_096
"""For how many streams a subscription remembers that they have no parked event."""


class ParkedTable:
    """The leader's access to the parked events, for one generation of a subscription.

    Questions, replays and skips take turns. Otherwise an event could be parked behind one whose replay or skip has just
    returned, and stay there.
    """

    def __init__(self, context: StoreContext, name: str, delivery: Delivery, writer: AckWriter) -> None:
        self._context = context
        self._name = name
        self._delivery = delivery
        self._writer = writer
        self.lock = asyncio.Lock()
        # These two save questions, and `forget` withdraws them. They never say that an event is parked.
        self._is_empty = False
        self._clear: set[str] = set()
        """The streams for which the table has no event outside the window."""

    def forget(self, streams: Iterable[str]) -> None:
        """Ask the table again about these streams. Call this whenever it has got events of them."""
        self._is_empty = False
        self._clear.difference_update(streams)

    async def first_of_streams(self, rows: Sequence[Row]) -> list[Parked]:
        """Return what `Delivery.hold_back` needs for these new rows. The result is valid until the next `await`."""
        delivery = self._delivery
        if not delivery.options.ordered or (self._is_empty and not delivery.parking()):
            return []
        streams = {row[STREAM_ID] for row in rows}
        if not (streams or delivery.unchecked):
            return []
        async with self.lock:
            try:
                while True:
                    streams |= delivery.unchecked
                    delivery.unchecked.clear()
                    # The events in the window keep their order by themselves, unless they are on their way out.
                    found = [each for each in delivery.parking() if each.stream_id in streams]
                    found += await self._ask(streams - self._clear)
                    found.sort(key=lambda each: each.position, reverse=True)
                    first = {each.stream_id: each for each in found}
                    self._clear.difference_update(first)
                    # Otherwise an event was parked or given back meanwhile. That ends, since none is leased meanwhile.
                    if not delivery.unchecked:
                        return [*first.values()]
            except BaseException:
                self.forget(streams)
                raise
            finally:
                delivery.unchecked |= streams

    async def _ask(self, streams: set[str]) -> list[Parked]:
        """Return each stream's first event that is in the table, but not in the window."""
        if not streams:
            return []
        context = self._context
        loaded = [
            item.position for stream_id in streams for item in self._delivery.window.of_stream(stream_id)
        ]
        # These come first, so that `forget` can withdraw them during the query.
        self._is_empty = True
        if len(self._clear) >= CLEAR_STREAMS:
            self._clear.clear()
        self._clear |= streams
        stored = await context.read_applied(
            context.queries.first_parked_of_streams, self._name, streams, loaded
        )
        self._is_empty &= stored is None
        return stored or []

    @property
    def has_replays_to_load(self) -> bool:
        """Whether there may be further events to replay, and few enough events wait for delivery to load them."""
        return self._delivery.replays_after is not None and self._delivery.backlog <= REPLAY_ROWS

    async def load_replays(self) -> None:
        """Offer the events that are marked for replay to the `Delivery`, until many events wait for delivery."""
        context = self._context
        delivery = self._delivery
        # An event may fail for days, so those behind it must not keep the events of other streams out of memory.
        if delivery.waiting > REPLAY_ROWS and (delivery.replays_after is not None or not delivery.capacity()):
            delivery.set_aside_held_up()
        while self.has_replays_to_load:
            after, delivery.replays_after = delivery.replays_after, None
            # One of these may be settled during the query, which makes its record outdated.
            loaded = delivery.window.positions()
            try:
                found = await context.read_applied(context.queries.replaying, self._name, after, REPLAY_ROWS)
            except BaseException:
                delivery.replays_after = 0
                raise
            held_up = delivery.held_up()
            delivery.offer_parked(
                each
                for each in found
                if each.position not in loaded and each.position <= held_up.get(each.stream_id, MAX_VERSION)
            )
            if len(found) == REPLAY_ROWS and delivery.replays_after is None:
                delivery.replays_after = found[-1].position

    @asynccontextmanager
    async def up_to_date(self) -> AsyncIterator[None]:
        """Take a turn in which the table has every event that was parked so far."""
        async with self.lock:
            if self._delivery.parking():
                await self._writer.flush()
            yield

    async def skip(self, after: int, through: int) -> int:
        """Discard the parked events in a range of positions, except those being replayed, and return how many."""
        context = self._context
        delivery = self._delivery
        skipped = 0
        async with self.up_to_date():
            while found := await context.read_applied(
                context.queries.parked_positions, self._name, after, REPLAY_ROWS, through
            ):
                # A new leader records a replay as parked while it delivers it.
                positions = [each for each in found if each not in delivery.window]
                command = Settle(
                    context.name, self._name, delivery.generation, delivery.checkpoint, unpark=positions
                )
                state = context.memory.subscriptions.get(self._name)
                if state is not None and state.owner is Owner.OUTPUT:
                    # This comes first, so that the output never tells its target that nothing is missing.
                    await record(context, SKIPPED, Skipped(self._name, len(positions)))
                await context.submit(command, self._name, COMMAND_BYTES + POSITION_BYTES * len(positions))
                skipped += len(positions)
                after = found[-1]
        return skipped


async def page(context: StoreContext, name: str, after: int, count: int) -> ParkedPage:
    """Return up to `count` parked events after position `after`."""
    found, more = await context.read_applied(
        context.queries.parked_rows, name, after, count, context.limits.page_bytes
    )
    events = [
        ParkedEvent.of_row(row, reason=reason, attempts=attempts, replaying=replaying)
        for row, reason, attempts, replaying in found
    ]
    return ParkedPage(events, events[-1].position if events and more else None)


async def replay(
    context: StoreContext,
    state: SubscriptionState,
    table: ParkedTable | None,
    position: int | None,
    limit: int | None,
) -> int:
    """Mark up to `limit` parked events, or the one at `position`, for redelivery, and return how many.

    `table` is None if this node does not deliver the subscription's events.
    """
    name = state.name
    after, through = span(position)
    replayed = 0
    while limit is None or replayed < limit:
        count = REPLAY_ROWS if limit is None else min(REPLAY_ROWS, limit - replayed)
        async with nullcontext() if table is None else table.up_to_date():
            if position is not None and state.options.ordered:
                await _require_first_of_stream(context, name, position)
            positions = await context.read_applied(
                context.queries.parked_positions, name, after, count, through
            )
            if positions:
                size = COMMAND_BYTES + POSITION_BYTES * len(positions)
                await context.submit(
                    ReplayParked(context.name, name, state.generation, positions), name, size
                )
        replayed += len(positions)
        if len(positions) < count:
            break
        after = positions[-1]
    return replayed


async def _require_first_of_stream(context: StoreContext, name: str, position: int) -> None:
    """Raise InvalidRequest if an earlier event of the same stream is parked than the one at `position`."""
    first = await context.read_applied(context.queries.parked_before, name, position)
    if first is not None:
        raise InvalidRequest(
            f"the subscription is ordered, and the event at position {first} of the same stream is parked too: "
            "replay or skip that event first",
            pointer="position",
        )


def span(position: int | None) -> tuple[int, int]:
    """Return an (exclusive start, inclusive end) range that contains only `position`.

    If `position` is None, the range contains every position. Raises InvalidRequest.
    """
    if position is None:
        return 0, MAX_VERSION
    check_range("position", position, 1, MAX_VERSION)
    return position - 1, position
