"""Lists and skips the events that a subscription keeps retrying, wherever its leader has them.

Such an event is in the window, rests, is stored as a replay that was not read yet, or is not read at all.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from shoal.model.delivery.item import REPEATED_FAILURES
from shoal.model.delivery.reasons import failures_of, is_behind
from shoal.model.machine.subscription_options import retries_without_end
from shoal.store.pipeline.context import StoreContext
from shoal.types import FailingEvent

if TYPE_CHECKING:
    from shoal.model.delivery.delivery import Delivery


def known_failing(delivery: Delivery) -> dict[int, tuple[int, str]]:
    """Map the position of each event that keeps failing to its failures, and to its last error or ""."""
    intake = delivery.intake
    unread = {
        position: (failures, "")
        for position, failures in intake.unread_failures.items()
        if failures >= REPEATED_FAILURES and intake.is_unread(position)
    }
    return unread | {each.position: (each.known_failures, each.reason) for each in delivery.failed.failing()}


async def page(context: StoreContext, delivery: Delivery, after: int, count: int) -> list[FailingEvent]:
    """Return the first `count` known failing events after a position, without reading their payloads."""
    known = known_failing(delivery)
    positions = iter(sorted(each for each in known if each > after))
    found: list[FailingEvent] = []
    # An event may have been removed since it failed.
    while wanted := [*islice(positions, count - len(found))]:
        for position, stream_id, version in await context.read_applied(context.queries.places_at, wanted):
            failures, reason = known[position]
            found.append(FailingEvent(position, stream_id, version, failures, reason or None))
    return found


async def load_if_failed(context: StoreContext, name: str, delivery: Delivery, position: int) -> bool:
    """Return whether the unsettled event at `position` has failed. If it is a replay, it is then loaded or rests."""
    if position in delivery.failed.loaded or position in delivery.failed.resting:
        return True
    if position in delivery.intake.unread_failures:
        return delivery.intake.is_unread(position)
    was_loaded = position in delivery.window
    rows = await context.read_applied(context.queries.replaying, name, position - 1, 1)
    if not rows or (row := rows[0]).position != position:
        return False
    # Releases up to 0.11 have stored only the attempts of a replay, and not whether they count.
    has_attempts = (
        row.attempts >= REPEATED_FAILURES and not is_behind(row) and retries_without_end(delivery.options)
    )
    if not (failures_of(row)[0] or has_attempts):
        return False
    if not was_loaded:
        delivery.intake.add_replay(delivery.intake.replay_of(row))
    return True
