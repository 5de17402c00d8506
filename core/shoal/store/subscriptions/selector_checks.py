"""Refuses a selector that can match nothing, and a change of the selector that comes too late for some events."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from shoal.base.findings import command
from shoal.errors import InvalidRequest
from shoal.model.delivery.selector_mistakes import names_in, selector_mistake
from shoal.model.delivery.selectors import RowTest, compile_selector, selects
from shoal.model.lost import is_lost
from shoal.model.machine.commands import Definition
from shoal.model.machine.subscriptions import SubscriptionState
from shoal.model.rows import EPOCH_US, EVENT_TYPE, POSITION, STREAM_ID, VERSION, Row
from shoal.store.common.ports import Bounds
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.stream_reads import find_head
from shoal.store.subscriptions.lag import PAYLOAD_BYTES, PAYLOAD_ROWS
from shoal.store.subscriptions.source import matching_rows

if TYPE_CHECKING:
    from shoal.store.subscriptions.dispatcher import Dispatcher

SEARCH_MS: Final = 3_000
"""How long a change of the selector may search for passed events. Acknowledgements wait meanwhile."""
_SELECTOR: Final = "/selector"


def is_forced(fields: Mapping[str, Any]) -> bool:
    """Return the field `force` of a change. Raises InvalidRequest."""
    force = fields.get("force", False)
    if type(force) is not bool:
        raise InvalidRequest("`force` must be true or false", pointer="/force")
    return force


async def refuse_mistakes(
    context: StoreContext, definition: Definition, is_stored: Callable[[str], bool]
) -> None:
    """Raise InvalidRequest if `selector_mistake` recognises a name that no stream or event has.

    A name passes if `is_stored` says that the subscription has it already.
    """
    for name in names_in(definition):
        if (mistake := selector_mistake(definition.type, name)) is None or is_stored(name):
            continue
        # This member may not have heard of the subscription or the name yet.
        await context.read_barrier("linearizable")
        if not (is_stored(name) or await _exists(context, definition, name)):
            raise InvalidRequest(mistake, pointer=_SELECTOR)


async def _exists(context: StoreContext, definition: Definition, name: str) -> bool:
    if definition.type == "stream":
        return await find_head(context, name) is not None
    alone = replace(definition, selector=msgspec.json.encode(name))
    after, last = 0, context.memory.state.position
    found = None
    while found is None and after < last:
        found, after = await _search(context, alone, after, last, lambda row: not is_lost(row))
    return found is not None


@asynccontextmanager
async def steady_checkpoint(
    context: StoreContext, name: str, dispatchers: Mapping[str, Dispatcher]
) -> AsyncIterator[None]:
    """In the block, no acknowledgement moves the checkpoint, and no other call changes the selector."""
    changes = context.selector_changes
    while name in changes:
        await asyncio.wait([changes[name]])
    changes[name] = asyncio.get_running_loop().create_future()
    try:
        if name in dispatchers:
            await dispatchers[name].writer.finish_storing()
        yield
    finally:
        changes.pop(name).set_result(None)


async def refuse_passed_events(context: StoreContext, state: SubscriptionState, wanted: Definition) -> None:
    """Raise InvalidRequest if the subscription has passed an event that only `wanted` selects, or may have."""
    former = compile_selector(state.definition)
    if names := names_in(wanted):
        # Only the added names can select further events, and their indexes spare the search all the others.
        added = sorted({*names} - {*names_in(state.definition)})
        if not added:
            return
        if len(names) > 1:
            wanted = replace(wanted, selector=msgspec.json.encode(added))
    # The events before the subscription's start were left out on purpose. A reset may have gone back to them.
    start = state.definition.start_from if state.generation == state.created_us else "beginning"
    after = start if isinstance(start, int) else 0
    since_us = state.created_us if start == "end" else 0

    def is_added(row: Row) -> bool:
        return row[EPOCH_US] >= since_us and not selects(former, row)

    deadline_ms = context.now_ms() + SEARCH_MS
    while after < state.checkpoint:
        if context.now_ms() > deadline_ms:
            raise _refusal(context, state, after, f"too many events to search those after position {after}")
        row, after = await _search(context, wanted, after, state.checkpoint, is_added)
        if row is not None:
            event = f"{row[EVENT_TYPE]!r} at position {row[POSITION]}"
            where = f"version {row[VERSION]} of stream {row[STREAM_ID]!r}"
            problem = f"events that only the new selector matches, first {event} ({where})"
            raise _refusal(context, state, row[POSITION] - 1, problem)


def _refusal(context: StoreContext, state: SubscriptionState, after: int, passed: str) -> InvalidRequest:
    reset = command(context.name, "subscription", "reset", state.name, str(after))
    return InvalidRequest(
        f"subscription {state.name!r} has passed {passed}. The new selector would skip passed events: pass force=True "
        f"(--force) to accept that. To get them, and all later events again, force the change and then run {reset}",
        pointer="/force",
        reset_to=after,
    )


async def _search(
    context: StoreContext, definition: Definition, after: int, last: int, is_wanted: RowTest
) -> tuple[Row | None, int]:
    """Search one page after position `after`. Return its first selected row that is wanted, and the page's end."""
    selector = compile_selector(definition)
    bounds = Bounds(after + 1, last, "forward", PAYLOAD_ROWS, PAYLOAD_BYTES)

    def search(connection: Any) -> tuple[Row | None, int]:
        rows, reached = matching_rows(connection, context.queries, selector, bounds)
        return next(filter(is_wanted, rows), None), reached

    return await context.read_applied(search)
