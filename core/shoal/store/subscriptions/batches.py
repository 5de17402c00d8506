"""Makes the batches of one subscription: reads new and replayed events into its `Delivery`, and leases them."""

# The `cursor` reads the matching rows from the store. The `Delivery` holds the events that were read and are not
# durably settled, and decides which consumer gets which. Events reach a consumer in one of two ways:
#
# - Usually new rows are leased together as one *range*, and returned at once.
# - Otherwise, as while a retry is pending, each event becomes an `Item`. An item that is not leased at once drops its
#   row to save memory (`free_rows`), and `_load_batch` reads the row again when its turn comes.
#
# Of the `Delivery`'s counts, `in_flight` has the leased events, `waiting` those that await a delivery, and `ready`
# those of the latter that are available to a consumer. `capacity` is how many more events it can hold.

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from shoal.errors import DatabaseCorrupt
from shoal.model.delivery.item import LEASED, Item
from shoal.model.delivery.selectors import compile_selector, selects
from shoal.model.machine.commands import Definition, Parked
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.model.rows import POSITION, STREAM_ID, VERSION, Row
from shoal.store.pipeline.context import StoreContext
from shoal.store.state.wakeup_index import WakeupIndex
from shoal.store.subscriptions.ack_writer import AckWriter
from shoal.store.subscriptions.parked import REPLAY_ROWS, ParkedTable
from shoal.store.subscriptions.source import AHEAD_BYTES, EventCursor
from shoal.types import Delivered

if TYPE_CHECKING:
    from shoal.model.delivery.delivery import Delivery

CHECKPOINT_LAG_POSITIONS = 100_000
"""Save the checkpoint once it is this many positions behind, to limit the events rescanned after a restart."""
BLOCKED_ROWS = 256
"""How many rows are taken at once behind a held-up event, so that small pulls do not ask the table for each of them."""
READING_ON_MS = 1_000
"""For how long a call reads past held-up events in search of others, before it gives the consumer retries instead."""

_log = logging.getLogger("shoal.store.subscriptions.dispatcher")


class Batches:
    """Serves one generation of a subscription, one call of `next` at a time. Calls `wake` after it releases leases."""

    def __init__(
        self,
        context: StoreContext,
        wakeups: WakeupIndex,
        state: SubscriptionState,
        delivery: Delivery,
        writer: AckWriter,
        wake: Callable[[], None],
        is_dropping: Callable[[], bool],
    ) -> None:
        self._context = context
        self._wakeups = wakeups
        self._name = state.name
        self._delivery = delivery
        self._writer = writer
        self._wake = wake
        self.parked = ParkedTable(context, state.name, delivery, writer, is_dropping)
        self._select(state.definition)

    def _select(self, definition: Definition) -> None:
        self.definition, self._selector = definition, compile_selector(definition)
        self.cursor = EventCursor(self._context, self._wakeups, self._selector, self._delivery.checkpoint)
        self._met_damage = False
        """Whether the cursor has reached damage. Consumers learn of it once no earlier event waits for delivery."""

    def change_selector(self, definition: Definition) -> None:
        """Read the events after the checkpoint again, with another selector."""
        self.cursor.close()
        self._delivery.rescan()
        self._select(definition)

    async def next(self, consumer: str, count: int, busy: frozenset[str]) -> list[Delivered]:
        """Lease up to `count` events to a consumer, without waiting for new ones.

        The events of the `busy` streams are left for a later call.
        """
        delivery = self._delivery
        batch: list[Delivered] = []
        # `is_replaced` becomes true when the subscription is reset, which can happen during any `await`.
        while not batch and not delivery.is_replaced:
            if not delivery.consumers.is_active(consumer, delivery.options):
                active = delivery.consumers.unreported_active(consumer)
                if active is not None:
                    _log.info(
                        "subscription %r: consumer %r waits until the active consumer %r leaves, disconnects, or is "
                        "inactive for consumer_timeout_ms (%d ms)",
                        *(self._name, consumer, active, delivery.options.consumer_timeout_ms),
                    )
                break
            batch, items = await self._lease_next(delivery, consumer, count, busy)
            if batch:
                break
            if not items:
                # Either the `Delivery` has no room for more events, or it has acks that must be stored before it can
                # deliver others.
                if delivery.is_full or (delivery.unreplicated and delivery.waits_for_settlement):
                    # The consumer gets no more events until its acks are stored, so replicate them now, even if
                    # `ack_durability` is `lazy`.
                    self._writer.request()
                break
            batch = await self._load_batch(delivery, items)
        return batch

    async def again(self, consumer: str, key: str) -> list[Delivered]:
        """Return the events that are still leased by the consumer's pull `key`."""
        items = self._delivery.leases.leased_by_pull(consumer, key, self._context.now_ms())
        return await self._load_batch(self._delivery, items) if items else []

    async def _lease_next(
        self, delivery: Delivery, consumer: str, count: int, busy: frozenset[str]
    ) -> tuple[list[Delivered], list[Item]]:
        """Read events until some can be leased to `consumer`, and lease them.

        Returns two lists: the events leased in bulk as one range of positions, and the events leased individually. Both
        are empty if no events are left, or if too many are unsettled.
        """
        patience_ms = self._context.now_ms() + READING_ON_MS
        await self.parked.load_replays(count)
        wanted = count - delivery.sender.ready(consumer, busy)
        while True:
            cursor = self.cursor
            rows = await self._peek(wanted) if wanted > 0 and self._can_read() else None
            parked = await self.parked.first_of_streams(rows or ())
            if delivery.is_replaced:
                return [], []
            # The selector may have been changed meanwhile, or some of the rows removed.
            if cursor is not self.cursor or (rows and cursor.is_outdated):
                continue
            tokens: list[str] = []
            if rows is not None:
                cursor.advance(len(rows))
                # Try to lease all rows as one range. If that gives no tokens, `offer` queues them to be leased one by
                # one.
                if not (busy or (parked and _is_blocked(rows, parked))):
                    tokens = delivery.sender.lease_range(consumer, rows, self._context.now_ms())
                delivery.intake.offer(() if tokens else rows, cursor.scanned)
            delivery.stored.hold_back(parked)
            # Replicate changes that no consumer requested, such as the parking of an event behind a parked one.
            self._writer.schedule()
            if delivery.settled_through - delivery.checkpoint >= CHECKPOINT_LAG_POSITIONS:
                self._writer.request()
            if rows and tokens:
                return Delivered.of_rows(rows, tokens), []
            # A retry may end the consumer, so it must not take the place of events that are merely not read yet.
            now_ms = self._context.now_ms()
            is_patient = now_ms < patience_ms
            is_coming = (
                delivery.has_due_retries and is_patient and (self._has_unread() or self._waits_for_write())
            )
            items = delivery.sender.lease(consumer, count, now_ms, has_all=not is_coming)
            delivery.intake.free_rows()
            if items:
                return [], items
            if is_patient and self._waits_for_write():
                if not await self._write():
                    patience_ms = now_ms
            elif not self.can_read_more():
                return [], []
            await self.parked.load_replays(count)
            wanted = max(count, BLOCKED_ROWS) if parked or delivery.failed else count

    def _waits_for_write(self) -> bool:
        """Return whether further events may be found once those of held-up streams have left the window."""
        delivery = self._delivery
        if delivery.in_flight >= delivery.options.max_in_flight:
            return False
        has_more = delivery.stored.has_more or (bool(delivery.failed) and not self.cursor.at_head)
        return (has_more and not delivery.intake.capacity()) or delivery.stored.awaits_settlement

    async def _write(self) -> bool:
        """Move held-up events to the table, and return whether that has changed anything."""
        delivery = self._delivery
        delivery.stored.make_room(REPLAY_ROWS)
        is_leaving = delivery.stored.awaits_settlement
        write = (
            self._writer.request() if delivery.unreplicated or delivery.is_full else self._writer.in_flight
        )
        if write is None:
            return False
        await asyncio.wait([write], timeout=READING_ON_MS / 1_000)
        # The error of a write concerns those who wait for their acks. The writer reverts its changes.
        return write.done() and write.exception() is None and (is_leaving or delivery.intake.capacity() > 0)

    async def _peek(self, count: int) -> list[Row]:
        delivery = self._delivery
        if not delivery.window:  # More rows than can be leased would end the use of ranges.
            count = min(count, delivery.options.max_in_flight - delivery.in_flight)
        try:
            return await self.cursor.peek(min(count, delivery.intake.capacity()))
        except DatabaseCorrupt:
            if not delivery.waiting:
                raise
            self._met_damage = True
            return []

    async def _load_batch(self, delivery: Delivery, items: Sequence[Item]) -> list[Delivered]:
        """Load as many of the leased events as fit in memory, and release the leases of the others.

        After an error or a reset of the subscription, all the leases are released.
        """
        batch: list[Delivered] = []
        try:
            rows = await self._rows_of(delivery, items)
            if len(rows) < len(items):
                delivery.release([item for item in items if item.position not in rows])
                self._wake()
            # If one of the events may crash the node, its attempt is stored before it is sent.
            if delivery.sender.must_record(items) and not delivery.is_replaced:
                await self._writer.store()
            if not delivery.is_replaced:
                batch = [
                    Delivered.of_row(
                        rows[item.position], lease=delivery.sender.lease_of(item).token, attempt=item.attempt
                    )
                    for item in items
                    if item.position in rows
                ]
                delivery.sender.mark_sent(
                    item for item in items if item.position in rows and item.state == LEASED
                )
        finally:
            if not batch:
                delivery.release(items)
                self._wake()
        return batch

    async def _rows_of(self, delivery: Delivery, items: Sequence[Item]) -> dict[int, Row]:
        """Load the rows of leased events, as many as fit in memory, and return them keyed by position.

        Events that turn out to be deleted, or that an earlier selector has left behind, are dropped from `delivery`.
        """
        rows = {item.position: item.row for item in items if item.row is not None}
        missing = [item for item in items if item.row is None]
        for item in items:
            item.row = None
        if missing:
            positions = [item.position for item in missing]
            found, through = await self._context.read_applied(
                self._context.queries.events_at, positions, max(AHEAD_BYTES, 1024 * len(positions))
            )
            # The read stopped at its byte limit, at position `through`. Drop the cached rows too, or they could be
            # delivered before earlier events that were not read.
            if through is not None:
                rows.clear()
                missing = [item for item in missing if item.position <= through]
            rows.update((row[POSITION], row) for row in found if selects(self._selector, row))
            # Copy each event's version from its row. The version of a replayed parked event is unknown until now.
            for item in missing:
                item.version = rows[item.position][VERSION] if item.position in rows else item.version
            lost = [item for item in missing if item.position not in rows]
            if lost:
                delivery.leases.drop_deleted(lost)
                self._writer.request()
        return rows

    def _can_read(self) -> bool:
        delivery = self._delivery
        if self._met_damage and delivery.waiting:
            return False
        return delivery.intake.capacity() > 0 and delivery.in_flight < delivery.options.max_in_flight

    def can_read_more(self) -> bool:
        """Return whether reading more of the subscription's events could give a waiting consumer work."""
        return self._has_unread() or self._delivery.stored.must_recall

    def _has_unread(self) -> bool:
        # An event that may have crashed a former leader is *isolated*: nothing else may be in flight with it.
        has_new = (
            not self._delivery.sender.blocked_by_isolation and not self.cursor.at_head and self._can_read()
        )
        return has_new or self.parked.has_replays_to_load


def _is_blocked(rows: Sequence[Row], firsts: Sequence[Parked]) -> bool:
    """Return whether one of the rows belongs to a stream that has events in the table `parked`."""
    return not {each.stream_id for each in firsts}.isdisjoint(row[STREAM_ID] for row in rows)
