"""Finds and replays the parked events of a subscription, which only the database holds."""

from __future__ import annotations

from shoal.errors import InvalidRequest
from shoal.model.delivery.parked_streams import Blockage
from shoal.model.machine.commands import ReplayParked
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.store.common.checks import check_range
from shoal.store.pipeline.context import StoreContext
from shoal.store.subscriptions.ack_writer import COMMAND_BYTES, POSITION_BYTES
from shoal.types import MAX_VERSION, ParkedEvent, ParkedPage

REPLAY_ROWS = 1_000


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
    context: StoreContext, state: SubscriptionState, after: int, through: int, limit: int | None
) -> int:
    """Mark up to `limit` parked events in a range of positions for redelivery, and return how many."""
    name = state.name
    replayed = 0
    while limit is None or replayed < limit:
        count = REPLAY_ROWS if limit is None else min(REPLAY_ROWS, limit - replayed)
        positions = await context.read_applied(context.queries.parked_positions, name, after, count, through)
        if not positions:
            break
        size = COMMAND_BYTES + POSITION_BYTES * len(positions)
        await context.submit(ReplayParked(context.name, name, state.generation, positions), name, size)
        replayed = replayed + len(positions)
        after = positions[-1]
    return replayed


async def require_first_of_stream(context: StoreContext, name: str, position: int) -> None:
    """Raise InvalidRequest if an earlier event of the same stream is parked than the one at `position`."""
    first = await context.read_applied(context.queries.parked_before, name, position)
    if first is not None:
        raise InvalidRequest(
            f"the subscription is ordered, and the event at position {first} of the same stream is parked too: "
            "replay or skip that event first",
            pointer="position",
        )


async def blocked_streams(context: StoreContext, name: str) -> dict[str, Blockage]:
    """Describe the events of each stream that the subscription has parked."""

    def version() -> tuple[int, int | None]:
        state = context.memory.subscriptions.get(name)
        return context.memory.deletes, None if state is None else state.generation

    while True:
        # Repeat the query if a stream was deleted or the subscription was reset while it ran. A stale result could
        # block a stream forever.
        before = version()
        blocked = await context.read_applied(context.queries.parked_streams, name)
        if version() == before:
            return blocked


def span(position: int | None) -> tuple[int, int]:
    """Return an (exclusive start, inclusive end) range that contains only `position`.

    If `position` is None, the range contains every position. Raises InvalidRequest.
    """
    if position is None:
        return 0, MAX_VERSION
    check_range("position", position, 1, MAX_VERSION)
    return position - 1, position
