"""Decides which events have expired, for retention policies and for a scavenge by time."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Final

from shoal.model.lost import is_lost
from shoal.model.machine.commands import DeleteSnapshots
from shoal.model.machine.head import Head
from shoal.model.rows import CLOCK_US, POSITION, VERSION, Row
from shoal.model.time.clock_periods import DOCUMENT_ID, NO_PERIODS, Periods
from shoal.model.time.event_time import capped_us
from shoal.model.time.steady_time import ClockState
from shoal.model.time.timestamps import Span, happened
from shoal.store.common.ports import Bounds
from shoal.store.pipeline.context import StoreContext
from shoal.types import MAX_VERSION

MAX_CLOCK_LAG_US: Final = 365 * 86_400_000_000
"""An untrusted clock is assumed to be behind the real time by at most this much."""


def expiry_test(before_us: int, clock: ClockState) -> Callable[[int, int], bool]:
    """Return a test of whether an event happened before `before_us`, given the event's time and that of its arrival.

    A client may date an event later than its arrival at the node. If the node's clock is trusted, such an event counts
    as having happened when it arrived.
    """
    now_us, quality = clock.reading
    # Without this cap, an event that is dated years ahead would not expire for years. But an arrival time from an
    # untrusted clock may itself be too early. So `trust` has two times, and `capped_us` caps only an event that is
    # dated after the first, or that arrived at or after the second. If the first is None, it caps nothing.
    trust: tuple[int | None, int]
    if clock.steady_us is not None:
        # The clock is trusted, and has been synchronised since `since_us`.
        trust = now_us, clock.since_us
    # This node's clock is not trusted, so arrival times are unreliable. Use the timestamp that the client supplied,
    # unless it is far in the future.
    else:
        # `MAX_VERSION` serves as a time that no arrival reaches.
        trust = None if quality == "unknown" else max(now_us, before_us) + MAX_CLOCK_LAG_US, MAX_VERSION
    return lambda time_us, arrived_us: capped_us(time_us, arrived_us, *trust) < before_us


async def note_set_clock(context: StoreContext) -> None:
    """If the clock has been set since the store's last events, make sure that its lag is recorded."""
    if _periods(context).open is not None and context.clock_state().reading.quality == "ntp":
        # The leader closes the period in its next log entry, whatever that holds. This version never exists.
        await context.submit(DeleteSnapshots(context.name, DOCUMENT_ID, 1), DOCUMENT_ID, 0)


def was_behind(context: StoreContext, position: int) -> bool:
    """Return whether the event at `position` was stamped by a clock that turned out to be behind."""
    return _periods(context).at(position) is not None


def _periods(context: StoreContext) -> Periods:
    return context.memory.clock_periods or NO_PERIODS


async def first_retained(context: StoreContext, stream_id: str, head: Head, before_us: int) -> int | None:
    """Return the version of the stream's first event that may have happened at or after `before_us`, or None.

    A lost event counts as having happened with the next event that survived, so its placeholder stays as long.
    """
    await note_set_clock(context)
    periods = _periods(context)
    corrections = context.memory.state.corrections
    is_expired = expiry_test(before_us, context.clock_state())
    # `gap` has the versions of the latest run of consecutive placeholders. That run is retained too if it ends directly
    # before the first recent event, or at the end of the stream.
    gap = range(0)
    searches = periods.searches(before_us, context.memory.state.position)
    async with aclosing(_candidates(context, stream_id, head, searches)) as pages:
        async for rows in pages:
            for row in rows:
                version = row[VERSION]
                start = gap.start if gap and gap.stop == version else version
                if is_lost(row):
                    gap = range(start, version + 1)
                elif not is_expired(
                    *periods.latest_times(corrections, row[POSITION], happened(row), row[CLOCK_US])
                ):
                    return start
    return gap.start if gap and gap.stop > head.version else None


async def _candidates(
    context: StoreContext, stream_id: str, head: Head, searches: list[tuple[int, int]]
) -> AsyncGenerator[list[Row], None]:
    """Yield a stream's placeholders, and its events that are dated late enough for their range of `searches`."""
    queries = context.queries
    count = 1
    start = head.visible_from
    for end, since_us in searches:
        # `stop` is the first version after the range.
        stop = head.version + 1
        if end < searches[-1][0]:
            stop = min(stop, await context.read_applied(queries.version_after, stream_id, end) or start)
        at = start if start < stop else None
        while at is not None:
            bounds = Bounds(0, end, "forward", count, context.limits.page_bytes)
            rows, at = await context.read_applied(
                queries.stream_rows_within, stream_id, at, stop - 1, bounds, Span(since_us)
            )
            yield rows
            # Double the page size. It starts at one row, because the first row nearly always qualifies.
            count = min(2 * count, context.limits.page_events)
        start = max(start, stop)
