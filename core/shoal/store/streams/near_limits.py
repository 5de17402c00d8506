"""Remembers which streams are near the limits of a retention policy, so that later rounds look only at those.

A stream comes near a limit in three ways: it gets events, it loses its first events, or time passes. The first two are
looked up since the previous search. For the third, a search looks ahead, and is repeated when that time is over.

A stream is *near* a limit if it may exceed it now, or once the events before the *horizon* have expired. The horizon
lies a little after `before_us`, the time before which events have expired already. A near stream is *beyond* the limit
if `_judge` finds events to remove now. `pages` yields the latter, and remembers the former in a `_Known`. A search that
ends early remembers nothing.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple

from shoal.errors import DatabaseCorrupt
from shoal.store.common.ports import NearLimit
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.retention_holds import SCAN_LIMIT
from shoal.store.reads.snapshot_holds import snapshot_holds
from shoal.store.streams.removals import expiry_test
from shoal.store.streams.surplus import due_at, nearly_due_at
from shoal.types import RetentionPolicy, StreamInfo

MOST_STREAMS: Final = 20_000
"""The most streams that are remembered for all policies together, and the most that one search gets as a list."""
AHEAD_MS: Final = 3_600_000
AHEAD_FRACTION: Final = 16
"""A search looks ahead by AHEAD_MS, or by 1/AHEAD_FRACTION of the policy's age limit if that is less."""


class Beyond(NamedTuple):
    """A stream that may exceed a limit. It has `events` events, and the policy can remove at most `surplus` of them."""

    stream: StreamInfo
    events: int
    surplus: int
    may_have_snapshot: bool


class _Known(NamedTuple):
    """As of `position` and `deletes`, only `numbers` exceed a limit, until events at `horizon_us` expire."""

    basis: tuple[object, ...]
    """What the search depended on, such as the policy's limits. If any of it changes, all streams are searched."""
    horizon_us: int | None
    position: int
    deletes: int
    numbers: list[int]


class NearLimits:
    """Finds the streams that exceed the limits of a store's policies."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        self._known: dict[str, _Known] = {}

    async def pages(
        self, policy: RetentionPolicy, before_us: int | None, *, every_stream: bool = False
    ) -> AsyncGenerator[tuple[list[Beyond], bool], None]:
        """Yield the streams that exceed a limit, and perhaps a few more, in the order of the file.

        Each page comes with whether it is the last, and may be empty. With `every_stream`, or if damage may hide some,
        all streams are yielded that match the policy's pattern.
        """
        if (before_us, policy.max_count, policy.max_bytes) == (None, None, None):
            return
        context = self._context
        after: int | None = 0
        if not every_stream and not context.damage():
            with suppress(DatabaseCorrupt):  # The loop below continues after the last sound page.
                async for page, after in self._search(policy, before_us):
                    yield page, after is None
                return
        # Every stream that has anything to remove exceeds a count of one, which needs no look at its events.
        any_surplus = RetentionPolicy(policy.name, policy.pattern, max_count=1)
        queries = context.queries
        numbers = await context.read_applied(queries.few_streams, policy.pattern, MOST_STREAMS)
        while after is not None:
            near, after = await context.read_applied(queries.near_limits, any_surplus, None, numbers, after)
            yield [_beyond(each, each.last, may_have_snapshot=True) for each in near], after is None

    async def _search(
        self, policy: RetentionPolicy, before_us: int | None
    ) -> AsyncGenerator[tuple[list[Beyond], int | None], None]:
        """Yield each page, and the number of the stream after which the next one begins."""
        context = self._context
        memory = self._context.memory
        limits = (policy.pattern, policy.max_count, policy.max_bytes, before_us is None)
        # Positions, numbers and counts of deletes are comparable only within one history and one `memory` object. A
        # correction of the clock changes the ages of events without any append.
        basis = (*limits, memory, context.history(), memory.state.corrections)
        ahead_us = 1_000 * min(AHEAD_MS, (policy.max_age_ms or 0) // AHEAD_FRACTION)
        horizon_us = None if before_us is None else before_us + ahead_us
        next_known = _Known(basis, horizon_us, memory.state.position, memory.deletes, [])
        known = self._known.get(policy.name)
        # `numbers` are the streams to search. None stands for all.
        if (
            known is not None
            and known.basis == basis
            and (before_us or 0) <= (known.horizon_us or 0)
            and (numbers := await self._possible(known)) is not None
        ):
            # The streams that are left out were checked only up to the earlier horizon, so it must not move.
            next_known = next_known._replace(horizon_us=known.horizon_us)
        else:
            numbers = await context.read_applied(context.queries.few_streams, policy.pattern, MOST_STREAMS)
        is_expired = None if before_us is None else expiry_test(before_us, context.clock_state())

        def search(connection: Any, after: int) -> tuple[list[int], list[Beyond], int | None]:
            near, through = context.queries.near_limits(
                connection, policy, next_known.horizon_us, numbers, after
            )
            judged = [self._judge(connection, policy, is_expired, each) for each in near]
            return [each.number for each in near], [*filter(None, judged)], through

        after = None if numbers == [] else 0
        while after is not None:
            near, beyond, after = await context.read_applied(search, after)
            next_known.numbers.extend(near if len(next_known.numbers) <= MOST_STREAMS else ())
            yield beyond, after
        other_policies = {each.name for each in memory.state.policies} - {policy.name}
        self._known = {name: each for name, each in self._known.items() if name in other_policies}
        if sum(len(each.numbers) for each in (next_known, *self._known.values())) <= MOST_STREAMS:
            self._known[policy.name] = next_known

    async def _possible(self, known: _Known) -> list[int] | None:
        """Return the streams that were near a limit or have changed since, or None if too much has changed."""
        context = self._context
        memory = self._context.memory
        appended = memory.state.position - known.position
        deletes = memory.deletes - known.deletes
        # `last_deleted` names the stream of each of the latest deletes and cuts, but has a limited length.
        if appended > SCAN_LIMIT or deletes > len(memory.last_deleted):
            return None
        if not appended and not deletes:
            return known.numbers
        deleted = [*islice(reversed(memory.last_deleted), deletes)]
        changed = await context.read_applied(context.queries.changed_streams, known.position, deleted)
        return sorted({*known.numbers, *changed})

    def _judge(
        self,
        connection: Any,
        policy: RetentionPolicy,
        is_expired: Callable[[int, int], bool] | None,
        near: NearLimit,
    ) -> Beyond | None:
        """Test whether a stream has events beyond a limit. This runs on the writer thread."""
        queries = self._context.queries
        first, last = near.first, near.last
        # These are versions. Removal would take the events before `end`, and the two others are the least it must take.
        end = 0 if policy.max_count is None else last + 1 - policy.max_count
        nearly_due = first + nearly_due_at(last + 1 - first)
        due = first + due_at(last + 1 - first)
        # Removal by age stops at the first event that has not expired, so these three show whether it can be due. If
        # they have all expired, it is assumed to take all that it can, which is everything but the last event.
        if is_expired is not None and near.may_be_old:
            probes = sorted({first, nearly_due - 1, due - 1})
            recent = (at for at in probes if not queries.has_expired(connection, near, at, is_expired))
            end = max(end, next(recent, last))
        # A stream that only its snapshot keeps whole is still returned, because a retention plan must say so.
        may_have_snapshot = end > first and queries.may_have_snapshot(connection, near.stream_id)
        # The limits on count and age spare the events that snapshots hold. The size limit is applied afterwards, and so
        # can remove those too.
        if may_have_snapshot and end >= nearly_due:
            end = min([end, *snapshot_holds(connection, queries, near.stream_id, first, end).values()])
        if policy.max_bytes is not None and near.may_be_large:
            end = max(end, queries.first_within(connection, near, policy.max_bytes))
        if end <= first and not may_have_snapshot:
            return None
        return _beyond(near, end, may_have_snapshot=may_have_snapshot)

    async def misdated(self, pattern: str, before_us: int, most: int) -> list[StreamInfo] | None:
        """Return streams in which an expired event follows a newer one, or None if damage may hide some.

        The search ends once it has more than `most` streams.
        """
        context = self._context
        found: set[StreamInfo] = set()
        after: int | None = 0
        while after is not None and len(found) <= most:
            try:
                page, after = await context.read_applied(
                    context.queries.misdated_streams, pattern, before_us, after
                )
            except DatabaseCorrupt:
                return None
            found.update(page)
        return [*found]


def _beyond(near: NearLimit, end: int, *, may_have_snapshot: bool) -> Beyond:
    surplus = min(end, near.last) - near.first
    return Beyond(
        StreamInfo(near.stream_id, near.last), near.last + 1 - near.first, surplus, may_have_snapshot
    )
