"""Reads the table `parked` for a subscription's `Delivery`: the rows that hold up streams, and the replays."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from itertools import chain
from typing import TYPE_CHECKING

from shoal.model.machine.commands import Parked
from shoal.model.rows import STREAM_ID, Row
from shoal.store.pipeline.context import StoreContext
from shoal.store.subscriptions.ack_writer import AckWriter

if TYPE_CHECKING:
    from shoal.model.delivery.delivery import Delivery

REPLAY_ROWS = 1_000
CLEAR_STREAMS = 4_096
"""For how many streams a subscription remembers that they have no parked event."""


class ParkedTable:
    """The leader's access to the stored events, for one generation of a subscription.

    Questions, replays and skips take turns. Otherwise an event could be parked behind one whose replay or skip has just
    returned, and stay there.
    """

    def __init__(
        self,
        context: StoreContext,
        name: str,
        delivery: Delivery,
        writer: AckWriter,
        is_paused: Callable[[], bool],
    ) -> None:
        self._context = context
        self._name = name
        self._delivery = delivery
        self._writer = writer
        self._is_paused = is_paused
        """Returns whether no replay may be loaded, because a reset is dropping them."""
        self._searched_after: int | None = 0
        """The position after which `find_failing` continues, or None if it has ended."""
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
        """Return what `StoredEvents.hold_back` needs for these new rows. The result is valid until the next `await`."""
        delivery = self._delivery
        if not delivery.options.ordered or (self._is_empty and not delivery.stored.parking()):
            return []
        streams = {row[STREAM_ID] for row in rows}
        if not (streams or delivery.stored.unchecked):
            return []
        async with self.lock:
            try:
                while True:
                    streams |= delivery.stored.unchecked
                    delivery.stored.unchecked.clear()
                    # The events in the window keep their order by themselves, unless they are on their way out.
                    found = [each for each in delivery.stored.parking() if each.stream_id in streams]
                    found += await self._ask(streams - self._clear)
                    found.sort(key=lambda each: each.position, reverse=True)
                    first = {each.stream_id: each for each in found}
                    self._clear.difference_update(first)
                    # Otherwise an event was parked or given back meanwhile. That ends, since none is leased meanwhile.
                    if not delivery.stored.unchecked:
                        return [*first.values()]
            except BaseException:
                self.forget(streams)
                raise
            finally:
                delivery.stored.unchecked |= streams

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
        stored = self._delivery.stored
        return stored.has_more and stored.has_room(REPLAY_ROWS) and not self._is_paused()

    async def load_replays(self, count: int) -> None:
        """Make room in the window, and bring in further replays and the next `count` retries."""
        stored = self._delivery.stored
        stored.make_room(REPLAY_ROWS)
        if self.has_replays_to_load:
            await self._scan()
            await self._load_followed()
        stored.recall_next(count)

    async def _scan(self) -> None:
        context = self._context
        stored = self._delivery.stored
        after, stored.scan_after = stored.scan_after, None
        if after is None:
            return
        # One of these may be settled during the query, which makes its row outdated.
        loaded = self._delivery.window.positions()
        try:
            found = await context.read_applied(context.queries.replaying, self._name, after, REPLAY_ROWS)
        except BaseException:
            stored.scan_after = 0
            raise
        stored.offer(found, loaded)
        if len(found) == REPLAY_ROWS and stored.scan_after is None:
            stored.scan_after = found[-1].position

    async def _load_followed(self) -> None:
        context = self._context
        stored = self._delivery.stored
        if not (streams := stored.take_followed(REPLAY_ROWS)):
            return
        count = REPLAY_ROWS // len(streams)
        loaded = self._delivery.window.positions()
        try:
            pages = await context.read_applied(
                context.queries.replaying_of_streams, self._name, streams, count
            )
            stored.offer(chain(*pages), loaded)
            # If a page's last row was left out, its stream is followed again when the reason for that has ended.
            lasts = (rows[-1] for rows in pages if len(rows) == count)
            streams = {
                each.stream_id: each.position
                for each in lasts
                if each.position in loaded or self._delivery.stored.knows(each.position)
            }
        finally:
            for stream_id, after in streams.items():
                stored.follow(stream_id, after)

    async def find_failing(self) -> None:
        """Let the `Delivery` know all stored events that keep failing. Later ones pass through it anyway."""
        context = self._context
        while self._searched_after is not None and not self._is_paused():
            loaded = self._delivery.window.positions()
            found = await context.read_applied(
                context.queries.replaying, self._name, self._searched_after, REPLAY_ROWS
            )
            self._delivery.stored.offer_failing(found, loaded)
            self._searched_after = found[-1].position if len(found) == REPLAY_ROWS else None

    @asynccontextmanager
    async def up_to_date(self) -> AsyncIterator[None]:
        """Take a turn in which the table has every event that was parked so far."""
        async with self.lock:
            if self._delivery.stored.parking():
                await self._writer.flush()
            yield
