"""Reads the batches that an output sends, and saves what became of each."""

# A prepared output opens a `feed`, and repeats three steps: it gets a batch from `next`, sends it, and calls `finish`.
# If `next` has nothing, it calls `wait`. While one batch is sent, the result of the previous one is replicated
# (`_saving`), and the following one is read (`_reading`). At most one of each runs at a time.
#
# Reads within `copying()` check the events against their hashes, so that no altered event is passed on.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import chain, takewhile
from typing import Final

from shoal.errors import DatabaseCorrupt
from shoal.model.delivery.reasons import REASON_CHARS
from shoal.model.delivery.selectors import compile_selector
from shoal.model.encoding.names import PRIVATE_PREFIX
from shoal.model.machine.commands import (
    Parked,
    SaveSnapshot,
    Settle,
)
from shoal.model.machine.subscriptions import (
    SubscriptionChanged,
    SubscriptionState,
)
from shoal.model.rows import EPOCH_US, POSITION, STREAM_ID, Row
from shoal.store.common.copying import copying
from shoal.store.pipeline.context import StoreContext
from shoal.store.state.wakeup_index import WakeupIndex
from shoal.store.subscriptions.ack_writer import COMMAND_BYTES, POSITION_BYTES
from shoal.store.subscriptions.batches import CHECKPOINT_LAG_POSITIONS
from shoal.store.subscriptions.source import EventCursor

REPLAY_BYTES: Final = 1024 * 1024


class OutputFeed:
    """Supplies an output connector with batches of events to send, and records the outcome of each batch.

    Parked events that are being replayed come first, in separate batches. Call `finish` after each batch.

    With `keeps_appends`, any other batch ends where an append ends. `book` takes a checkpoint, and returns what the
    output wants to have saved with it.
    """

    def __init__(
        self,
        context: StoreContext,
        wakeups: WakeupIndex,
        state: SubscriptionState,
        book: Callable[[int], bytes] | None,
        *,
        keeps_appends: bool,
    ) -> None:
        self._context = context
        self._book = book
        self._keeps_appends = keeps_appends
        self.is_partial = False
        """Whether the last batch ends within an append, although the feed keeps appends whole."""
        self.parked_changed = True
        """This is set whenever the number of parked events may have changed. The output resets it."""
        self._state = state
        self._source = EventCursor(context, wakeups, compile_selector(state.definition), state.checkpoint)
        # This is the last checkpoint that was submitted, which may not be replicated yet.
        self._checkpoint = state.checkpoint
        self._replays_wanted = True
        self._replaying: dict[int, int] = {}
        """Maps the positions that are being replayed to their attempts so far. It is empty during any other batch."""
        self._saving: list[asyncio.Future[object]] = []
        self._reading: asyncio.Task[None] | None = None
        self._woken = asyncio.Event()
        self._batch: list[Row] = []
        self._ahead: list[Row] = []
        self._deletes = 0
        """The store's count of deletes when the last results of `next` and `look_ahead` were known to exist."""

    async def next(self, count: int, split_us: int | None = None) -> list[Row]:
        """Return up to `count` events and the rest of the last one's append, or [] if none is ready.

        The append with the timestamp `split_us` is not completed. Raises Unavailable, NotFound.
        """
        self._deletes = self._context.memory.deletes
        self.is_partial = False
        self._batch = await self._next(count, split_us)
        return self._batch

    def is_outdated(self) -> bool:
        """Whether an event that `next` or `look_ahead` last returned may be removed. If so, open a new feed."""
        memory = self._context.memory
        if memory.any_deleted(chain(self._batch, self._ahead), self._deletes):
            return True
        self._deletes = memory.deletes
        return False

    async def _next(self, count: int, split_us: int | None) -> list[Row]:
        context = self._context
        while self._replays_wanted:
            # Wait until the previous batch is recorded as sent. Otherwise the query below would return its events
            # again.
            await self.saved()
            self._replays_wanted = False
            # The search always starts at position 0, because `finish` ends the replay of the events that were sent.
            found = await context.read_applied(context.queries.replaying, self._state.name, 0, count)
            self._replaying = {each.position: each.attempts for each in found}
            with copying():
                rows, _ = await context.read_applied(
                    context.queries.events_at, [*self._replaying], REPLAY_BYTES
                )
            if rows:
                self._replays_wanted = True
                return rows
        try:
            if self._reading is not None:
                await self._reading
            rows = await self._read(count, split_us)
        except DatabaseCorrupt:
            await self.saved()  # or each new attempt would send the last batch again
            raise
        # A full batch suggests that more events are waiting, so prefetch them while this batch is sent.
        with copying():
            self._reading = (
                asyncio.create_task(self._source.fill_beyond(count)) if len(rows) >= count else None
            )
        # If there is nothing to send, save the checkpoint only once it is far behind the scan. Frequent saves would
        # wear out the SD card.
        if not rows and self._source.scanned - self._checkpoint >= CHECKPOINT_LAG_POSITIONS:
            await self.finish([], {})
        return rows

    async def _read(self, count: int, split_us: int | None) -> list[Row]:
        source = self._source
        with copying():
            rows = await source.next(count)
            # The events before a damaged place are still sent. The next read reports the damage.
            with suppress(DatabaseCorrupt):
                while rows and self._keeps_appends and (following := await source.peek(count)):
                    # The events of one append share their timestamp.
                    epoch_us = rows[-1][EPOCH_US]
                    rest = _of_append(following, epoch_us)
                    self.is_partial = bool(rest) and epoch_us == split_us
                    if not rest or self.is_partial:
                        break
                    rows += rest
                    source.advance(len(rest))
        return rows

    def is_replay(self, rows: list[Row]) -> bool:
        """Whether this batch consists of parked events."""
        return rows[0][POSITION] in self._replaying

    async def look_ahead(self, count: int) -> list[Row]:
        """Return up to `count` further events without saving progress, although the last batch is not finished.

        Never call `next` or `finish` afterwards, because they would skip these events. Open a new feed instead.
        """
        self._replays_wanted = False
        reading, self._reading = self._reading, None
        if reading is not None:
            await reading
        self._ahead = await self._read(count, None)
        return self._ahead

    async def finish(self, rows: list[Row], refused: Mapping[int, str]) -> None:
        """Start saving the result of a batch that was sent to an external system.

        The events at the `refused` positions are parked, and the rest are marked as delivered.
        """
        await self.saved()
        attempts = self._replaying
        park = [
            Parked(at, row[STREAM_ID], refused[at][:REASON_CHARS], attempts.get(at, 0) + 1)
            for row in rows
            if (at := row[POSITION]) in refused
        ]
        # Only a batch of replays has `attempts`. Those of its events that were accepted are no longer parked.
        unpark = [row[POSITION] for row in rows if row[POSITION] not in refused] if attempts else []
        # `scanned` is the position up to which the cursor has returned every matching event. It excludes read-ahead.
        self._checkpoint = self._source.scanned
        context = self._context
        name = self._state.name
        command = Settle(
            context.name, name, self._state.generation, self._checkpoint, park=park, unpark=unpark
        )
        size = COMMAND_BYTES + POSITION_BYTES * len(unpark) + sum(len(each.reason) for each in park)
        # Both commands share a log entry, so the book costs no further write to the disk.
        if self._book is not None:
            self._saving.append(submit_book(context, name, self._book(self._checkpoint)))
        self._saving.append(context.submit(command, name, size))

    async def saved(self) -> None:
        """Wait until the output connector's progress through its last batch is replicated.

        Raises Unavailable, NotFound.
        """
        while self._saving:
            await self._saving.pop()

    async def wait(self) -> None:
        """Wait, without polling or a timeout, until there may be more events to send."""
        self._woken.clear()
        if self._source.at_head and not self._replays_wanted and not self.parked_changed:
            self._source.listen_if_caught_up(self._woken.set)
            await self._woken.wait()

    def changed(self, change: SubscriptionChanged) -> None:
        """Wake the output if parked events are to be replayed before any new ones, or if their number changes."""
        self._replays_wanted |= bool(change.replay)
        if change.replay or change.park or change.unpark:
            self.parked_changed = True
            self._woken.set()

    def close(self) -> None:
        """Stop watching for events, and cancel pending work.

        If the result of sending a batch has not been saved yet, that batch will be sent again later.
        """
        self._source.close()
        self._batch = self._ahead = []
        for work in (*self._saving, self._reading):
            if work is not None and not work.cancel() and not work.cancelled():
                work.exception()  # retrieve the exception, or asyncio would log it


def _of_append(rows: Sequence[Row], epoch_us: int) -> list[Row]:
    """Return the leading rows that have this timestamp."""
    return [*takewhile(lambda row: row[EPOCH_US] == epoch_us, rows)]


def book_id(subscription: str) -> str:
    """Return the id of the private document that has the book of an output's subscription."""
    return PRIVATE_PREFIX + subscription


def submit_book(context: StoreContext, subscription: str, book: bytes) -> asyncio.Future[object]:
    """Begin to save an output's book."""
    # The subscription's name chooses the queue, so that the book stays in order with the progress.
    return context.submit(SaveSnapshot(context.name, book_id(subscription), 0, book), subscription, len(book))
