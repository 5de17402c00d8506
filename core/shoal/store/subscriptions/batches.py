"""Makes the batches of one subscription: reads new and parked events, leases them, and loads their data."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from shoal.model.delivery.delivery import Delivery
from shoal.model.delivery.window import LEASED, Item
from shoal.model.rows import Row
from shoal.store.pipeline.context import StoreContext
from shoal.store.subscriptions.ack_writer import AckWriter
from shoal.store.subscriptions.delivery_log import DeliveryLog
from shoal.store.subscriptions.source import AHEAD_BYTES, Source
from shoal.types import Delivered

REPLAY_ROWS = 1_000
ADVANCE = 100_000
"""The checkpoint is stored after this many positions without a match, so that a restart need not search them again."""


class Batcher:
    """Makes one batch at a time for a pump. `wake` wakes its waiting consumers, and `replicate` has changes stored."""

    def __init__(
        self,
        context: StoreContext,
        name: str,
        notices: DeliveryLog,
        *,
        wake: Callable[[], None],
        replicate: Callable[[], None],
    ) -> None:
        self._context = context
        self._name = name
        self._notices = notices
        self._wake = wake
        self._replicate = replicate

    def begin(self, delivery: Delivery, source: Source, settling: AckWriter) -> None:
        """Lease from this delivery, at the start and after each reset. A batch that is being made comes out empty."""
        self._delivery = delivery
        self._source = source
        self._settling = settling
        self._replayed_through = 0

    def replay(self) -> None:
        """Load the parked events that are to be delivered again, from the first one on."""
        self._replayed_through = 0
        self._delivery.replay()

    async def next_batch(self, consumer: str, count: int) -> list[Delivered]:
        """Lease up to `count` events to a consumer, without waiting for new ones."""
        delivery = self._delivery
        batch: list[Delivered] = []
        while not batch and delivery is self._delivery:
            if not delivery.consumers.is_active(consumer, delivery.options):
                active = delivery.consumers.newly_waits_for(consumer)
                if active is not None:
                    self._notices.waits(consumer, active, delivery.options.consumer_timeout_ms)
                break
            if delivery.replays_wanted:
                await self._load_replays(delivery)
            items = await self._lease_next(delivery, consumer, count)
            if not items:
                if delivery.is_full or (delivery.unreplicated and delivery.waits_for_settlement):
                    self._settling.soon()  # a lazy ack would wait longer, but a consumer needs the events now
                break
            batch = await self._load_batch(delivery, items)
        return batch

    async def _lease_next(self, delivery: Delivery, consumer: str, count: int) -> list[Item]:
        """Read until an event can be leased, the window is full, or there is nothing more to read.

        All ready events may be reserved for other consumers. Then it reads further.
        """
        wanted = count - delivery.ready(consumer)
        while True:
            if wanted > 0 and self._can_read(delivery):
                source = self._source
                rows = await source.next(min(wanted, delivery.room()))
                if delivery is not self._delivery:
                    return []
                delivery.offer(rows, source.scanned)
                self._advance(delivery)
            items = delivery.lease(consumer, count, self._context.now_ms())
            delivery.forget_rows()
            if items or not self.reads_on(delivery):
                return items
            wanted = count

    async def _load_batch(self, delivery: Delivery, items: Sequence[Item]) -> list[Delivered]:
        """The leased events with their data, as many as fit in memory. The other leases are returned.

        After an error or a reset, all leases are returned.
        """
        batch: list[Delivered] = []
        try:
            rows = await self._rows_of(delivery, items)
            if len(rows) < len(items):
                delivery.give_back([item for item in items if item.position not in rows])
                self._wake()
            if delivery.must_record(items):
                await asyncio.shield(self._settling.soon())
            if delivery is self._delivery:
                batch = [
                    Delivered.of_row(
                        rows[item.position], lease=delivery.lease_of(item).token, attempt=item.attempt
                    )
                    for item in items
                    if item.position in rows
                ]
                delivery.handed_out(item for item in items if item.position in rows and item.state == LEASED)
        finally:
            if not batch:
                delivery.give_back(items)
                self._wake()
        return batch

    def _advance(self, delivery: Delivery) -> None:
        if delivery.unreplicated:
            self._replicate()  # events behind a parked one were parked too
        if delivery.reached - delivery.checkpoint >= ADVANCE:
            self._settling.soon()

    async def _rows_of(self, delivery: Delivery, items: Sequence[Item]) -> dict[int, Row]:
        """Rows by position, as many as fit in memory. Events that were deleted since they were offered are settled."""
        rows = {item.position: item.row for item in items if item.row is not None}
        missing = [item for item in items if item.row is None]
        for item in items:
            item.row = None
        if missing:
            positions = [item.position for item in missing]
            found, through = await self._context.read_applied(
                self._context.queries.events_at, positions, max(AHEAD_BYTES, 1024 * len(positions))
            )
            # Rows in memory have later positions, and must not overtake the missing ones.
            if through is not None:
                rows.clear()
                missing = [item for item in missing if item.position <= through]
            rows.update((row[2], row) for row in found)
            for item in missing:  # for parked events, only the position was known
                item.version = rows[item.position][1] if item.position in rows else item.version
            lost = [item for item in missing if item.position not in rows]
            if lost:
                delivery.drop_deleted(lost)
                self._settling.soon()
        return rows

    async def _load_replays(self, delivery: Delivery) -> None:
        """Load the next parked events to be delivered again, when those loaded before are nearly done."""
        if delivery.waiting > REPLAY_ROWS:
            return
        delivery.replays_wanted = False
        after, self._replayed_through = self._replayed_through, 0
        try:
            found = await self._context.read_applied(
                self._context.queries.replaying, self._name, after, REPLAY_ROWS
            )
        except BaseException:  # also if the call was cancelled, because the next one needs them too
            delivery.replays_wanted = True
            raise
        delivery.offer_parked(found)
        if len(found) == REPLAY_ROWS and not delivery.replays_wanted and delivery is self._delivery:
            self._replayed_through = found[-1][0]  # a new replay would have to begin at the first position
            delivery.replays_wanted = True

    def _can_read(self, delivery: Delivery) -> bool:
        return delivery.room() > 0 and delivery.in_flight < delivery.options.max_in_flight

    def reads_on(self, delivery: Delivery) -> bool:
        """Whether reading further may find events for a consumer that got none."""
        return not delivery.blocked_by_suspect and not self._source.at_head and self._can_read(delivery)
