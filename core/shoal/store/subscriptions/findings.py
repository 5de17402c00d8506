"""The findings of a store's subscriptions, from counts that are in memory."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from shoal.base.findings import Finding, parked_events
from shoal.errors import ShoalError
from shoal.model.encoding.values import exact_value
from shoal.model.machine.subscriptions import Owner, output_name
from shoal.store.pipeline.context import StoreContext

APPLYING_SECONDS = 0.2

MaySee = Callable[[str, object], bool]


async def find_parked(context: StoreContext, may_see: MaySee) -> list[Finding]:
    """Report the parked events of the subscriptions and outputs whose type and selector pass `may_see`."""
    subscriptions = context.memory.subscriptions
    if subscriptions:
        # The writer counts parked events when it applies them. If it is busy or fails, its last counts will do.
        with suppress(TimeoutError, ShoalError):
            await asyncio.wait_for(context.read_applied(lambda _: None), APPLYING_SECONDS)
    found = []
    for name, count in sorted(context.parked().items()):
        state = subscriptions.get(name)
        if state is None or not count:
            continue
        if state.owner is Owner.OUTPUT:
            if may_see("all", None):
                found.append(parked_events(context.name, "output", output_name(state), count))
        elif may_see(state.definition.type, exact_value(state.definition.selector, None)):
            found.append(parked_events(context.name, "subscription", name, count))
    return found
