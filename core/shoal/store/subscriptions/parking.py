"""Lists, replays and skips the parked events of a local store's subscriptions."""

from __future__ import annotations

import builtins
from abc import ABC, abstractmethod

from shoal.errors import InvalidRequest
from shoal.model.machine.commands import ReplayParked
from shoal.store.api import SubscriptionCheck as Check
from shoal.store.common.checks import check_range, page_size
from shoal.store.common.pages import follow
from shoal.store.subscriptions.ack_writer import POSITION_BYTES
from shoal.store.subscriptions.batches import REPLAY_ROWS
from shoal.store.subscriptions.definitions import COMMAND_BYTES, DefinedSubscriptions
from shoal.store.subscriptions.dispatcher import Dispatcher
from shoal.types import DEFAULT_COUNT, MAX_VERSION, ParkedEvent, ParkedPage


class ParkingSubscriptions(DefinedSubscriptions, ABC):
    """See shoal.store.parked_api.Parking."""

    @abstractmethod
    async def _pump(self, name: str) -> Dispatcher:
        """The subscription's pump. Raises NoLeader."""

    async def parked(
        self, name: str, after: int = 0, count: int | None = DEFAULT_COUNT
    ) -> builtins.list[ParkedEvent]:
        """See shoal.store.parked_api.Parking."""

        async def read(after: int, left: int) -> tuple[builtins.list[ParkedEvent], int | None]:
            page = await self.parked_page(name, after, left)
            return page.events, page.next

        return await follow(read, after, count)

    async def parked_page(self, name: str, after: int = 0, count: int = 100) -> ParkedPage:
        """See shoal.store.parked_api.Parking."""
        context = self._context
        created_us = self._state(name).created_us
        check_range("after", after, 0, MAX_VERSION)
        count = page_size("limit", count, context.limits)
        await context.require_reached(after, "after")
        found, more = await context.read_applied(
            context.queries.parked_rows, name, after, count, context.limits.page_bytes
        )
        self._require_same(name, created_us)
        events = [
            ParkedEvent.of_row(row, reason=reason, attempts=attempts, replaying=replaying)
            for row, reason, attempts, replaying in found
        ]
        return ParkedPage(events, events[-1].position if events and more else None)

    async def replay_parked(
        self, name: str, limit: int | None = None, check: Check | None = None, *, position: int | None = None
    ) -> int:
        """See shoal.store.parked_api.Parking."""
        context = self._context
        if limit is not None:
            check_range("limit", limit, 1, MAX_VERSION)
        after, through = _span(position)
        state = await self._require_current(name, check)
        if position is not None and state.options.ordered:
            await self._require_first_of_stream(name, position)
        replayed = 0
        while limit is None or replayed < limit:
            count = REPLAY_ROWS if limit is None else min(REPLAY_ROWS, limit - replayed)
            positions = await context.read_applied(
                context.queries.parked_positions, name, after, count, through
            )
            if not positions:
                break
            size = COMMAND_BYTES + POSITION_BYTES * len(positions)
            await self._submit(ReplayParked(context.name, name, state.life, positions), size)
            replayed, after = replayed + len(positions), positions[-1]
        return replayed

    async def _require_first_of_stream(self, name: str, position: int) -> None:
        first = await self._context.read_applied(self._context.queries.parked_before, name, position)
        if first is not None:
            raise InvalidRequest(
                f"the subscription is ordered, and the event at position {first} of the same stream is parked too: "
                "replay or skip that one first",
                pointer="position",
            )

    async def skip_parked(self, name: str, *, position: int | None = None, check: Check | None = None) -> int:
        """See shoal.store.parked_api.Parking."""
        after, through = _span(position)
        created_us = (await self._require_current(name, check)).created_us
        pump = await self._pump(name)
        self._require_same(name, created_us)
        return await pump.skip_parked(after, through)


def _span(position: int | None) -> tuple[int, int]:
    """(after, through) for one position, or for all. Raises InvalidRequest."""
    if position is None:
        return 0, MAX_VERSION
    check_range("position", position, 1, MAX_VERSION)
    return position - 1, position
