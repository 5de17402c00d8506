"""Lists, replays and skips a subscription's parked events, and drops the replays that a reset has passed.

`table` is None where this node does not deliver the subscription's events.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from itertools import takewhile

from shoal.errors import InvalidRequest
from shoal.model.delivery.reasons import is_behind
from shoal.model.machine.commands import Parked, ReplayParked, Settle
from shoal.model.machine.subscriptions import Owner, SubscriptionState
from shoal.store.common.checks import check_range
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.loss_records import SKIPPED, Skipped, record
from shoal.store.subscriptions import parked
from shoal.store.subscriptions.ack_writer import COMMAND_BYTES, POSITION_BYTES
from shoal.types import MAX_VERSION, ParkedEvent, ParkedPage


async def page(context: StoreContext, name: str, after: int, count: int) -> ParkedPage:
    """Return up to `count` parked events after position `after`."""
    found, more = await context.read_applied(
        context.queries.parked_rows, name, after, count, context.limits.page_bytes
    )
    events = [ParkedEvent.of_row(row, reason=reason, attempts=attempts) for row, reason, attempts in found]
    return ParkedPage(events, events[-1].position if events and more else None)


def check_position(position: int | None) -> None:
    """Check the position of one parked event, if it is given. Raises InvalidRequest."""
    if position is not None:
        check_range("position", position, 1, MAX_VERSION)


class DeadLetters:
    """Changes the stored events of one generation of a subscription, a page at a time."""

    def __init__(
        self, context: StoreContext, state: SubscriptionState, table: parked.ParkedTable | None
    ) -> None:
        self._context = context
        self._state = state
        self._table = table

    async def replay(self, limit: int | None) -> int:
        """Replay the first `limit` parked events, or all, and return how many.

        The events that are parked only because of those are replayed too, and do not count against a limit.
        """
        has_chains = limit is not None and self._state.options.ordered
        left = MAX_VERSION if limit is None else limit
        released: set[str] = set()
        replayed = after = 0
        while left > replayed or released:
            async with self._turn():
                if not (rows := await self._parked(after)):
                    break
                positions = []
                for row in rows:
                    if row.stream_id in released and is_behind(row):
                        positions.append(row.position)
                    elif left > replayed:
                        positions.append(row.position)
                        replayed += 1
                        released.update([row.stream_id] if has_chains else ())
                    else:
                        released.discard(row.stream_id)
                await self._replay(positions)
            if len(rows) < parked.REPLAY_ROWS:
                break
            after = rows[-1].position
        return replayed

    async def skip_all(self) -> int:
        """Discard all parked events, and return how many."""
        skipped = after = 0
        # The turn lasts to the end, or the events that arrive behind the rest would be parked and discarded too.
        async with self._turn():
            while rows := await self._parked(after):
                await self._skip([each.position for each in rows])
                skipped += len(rows)
                after = rows[-1].position
        return skipped

    async def release(self, position: int, *, replays: bool) -> int:
        """Replay or discard the parked event at `position`, and return 1, or 0 if there is none.

        If it is the first of its stream in an ordered subscription, the events that wait for it are replayed. Raises
        InvalidRequest if a replay would pass an earlier parked event.
        """
        context = self._context
        async with self._turn():
            rows = await self._parked(position - 1, count=1)
            if not rows or rows[0].position != position:
                return 0
            stream_id = rows[0].stream_id
            behind: list[int] = []
            if self._state.options.ordered:
                first, _ = await context.read_applied(
                    context.queries.first_parked, self._state.name, position, stream_id
                )
                if first == position:
                    behind = await self._behind(stream_id, position)
                elif replays and first is not None:
                    raise _passes(first)
            await self._replay([position, *behind] if replays else behind)
            # This comes last. If it fails, the replays are parked again, and the owner can simply repeat the call.
            await self._skip([] if replays else [position])
        while len(behind) == parked.REPLAY_ROWS:
            async with self._turn():
                await self._replay(behind := await self._behind(stream_id, behind[-1]))
        return 1

    async def drop_replays(self, through: int) -> None:
        """Discard the replays up to a position."""
        context = self._context
        after = 0
        while after < through:
            rows = await context.read_applied(
                context.queries.replaying, self._state.name, after, parked.REPLAY_ROWS
            )
            await self._unpark([each.position for each in rows if each.position <= through])
            after = rows[-1].position if rows else through

    def _turn(self) -> AbstractAsyncContextManager[None]:
        return nullcontext() if self._table is None else self._table.up_to_date()

    async def _parked(
        self, after: int, stream_id: str | None = None, count: int | None = None
    ) -> list[Parked]:
        query = self._context.queries.parked_after
        return await self._context.read_applied(
            query, self._state.name, after, count or parked.REPLAY_ROWS, stream_id
        )

    async def _behind(self, stream_id: str, after: int) -> list[int]:
        """Return a page of the stream's next parked events, up to one that is parked for a reason of its own."""
        return [each.position for each in takewhile(is_behind, await self._parked(after, stream_id))]

    async def _replay(self, positions: list[int]) -> None:
        if positions:
            state = self._state
            await self._submit(
                ReplayParked(self._context.name, state.name, state.generation, positions), positions
            )

    async def _skip(self, positions: list[int]) -> None:
        if positions and self._state.owner is Owner.OUTPUT:
            # This comes first, so that the output never tells its target that nothing is missing.
            await record(self._context, SKIPPED, Skipped(self._state.name, len(positions)))
        await self._unpark(positions)

    async def _unpark(self, positions: list[int]) -> None:
        if positions:
            state = self._state
            command = Settle(
                self._context.name, state.name, state.generation, state.checkpoint, unpark=positions
            )
            await self._submit(command, positions)

    async def _submit(self, command: ReplayParked | Settle, positions: Sequence[int]) -> None:
        await self._context.submit(command, command.name, COMMAND_BYTES + POSITION_BYTES * len(positions))


def _passes(first: int) -> InvalidRequest:
    return InvalidRequest(
        f"the subscription is ordered, and the event at position {first} of the same stream is parked too: "
        "replay or skip that event first",
        pointer="position",
    )
