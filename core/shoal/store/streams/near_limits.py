"""Remembers which streams are near the limits of a retention policy, so that later rounds look only at those.

A stream comes near a limit in three ways: it gets events, it loses its first events, or time passes. The first two are
looked up since the previous search. For the third, a search looks ahead, and is repeated when that time is over.

A stream is *near* a limit if it may exceed it now, or once the events before the *horizon* have expired. The horizon
lies a little after `before_us`, the time before which events have expired already. A near stream is *beyond* the limit
if `_judge` finds enough events to remove now. `beyond` returns the latter, and remembers the former in a `_Known`. A
search that ends early remembers nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from shoal.errors import DatabaseCorrupt
from shoal.model.machine.retention_policies import end_limited_by_snapshot
from shoal.store.common.ports import NearLimit
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.retention_holds import SCAN_LIMIT
from shoal.store.streams.removals import expiry_test
from shoal.types import RetentionPolicy, StreamInfo

MOST_STREAMS: Final = 20_000
"""The most streams that are remembered for all policies together, and the most that a round searches for."""
AHEAD_MS: Final = 3_600_000
AHEAD_FRACTION: Final = 16
"""A search looks ahead by AHEAD_MS, or by 1/AHEAD_FRACTION of the policy's age limit if that is less."""


class Beyond(NamedTuple):
    """A stream that may exceed a limit. `is_due` is false if its snapshot keeps the events."""

    stream: StreamInfo
    is_due: bool
    has_snapshot: bool


class _Known(NamedTuple):
    """As of `position` and `deletes`, only `names` exceed a limit, until events at `horizon_us` expire."""

    basis: tuple[object, ...]
    """What the search depended on, such as the policy's limits. If any of it changes, all streams are searched."""
    horizon_us: int | None
    position: int
    deletes: int
    names: list[str]


class NearLimits:
    """Finds the streams that exceed the limits of a store's policies."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        self._known: dict[str, _Known] = {}

    async def beyond(
        self,
        policy: RetentionPolicy,
        before_us: int | None,
        least_of: Callable[[int], int],
        is_wanted: Callable[[Beyond], bool],
        most: int,
    ) -> list[Beyond] | None:
        """Return the wanted streams with enough events beyond a limit, and perhaps a few more, sorted by id.

        `least_of` takes the number of a stream's events, and returns how many of them are enough. The search ends once
        it has more than `most` streams. The result is None if damage may hide some, so that each has to be examined.
        """
        if self._context.damage():
            return None
        try:
            return await self._search(policy, before_us, least_of, is_wanted, most)
        except DatabaseCorrupt:
            return None

    async def _search(
        self,
        policy: RetentionPolicy,
        before_us: int | None,
        least_of: Callable[[int], int],
        is_wanted: Callable[[Beyond], bool],
        most: int,
    ) -> list[Beyond]:
        context = self._context
        memory = self._context.memory
        limits = (policy.pattern, policy.max_count, policy.max_bytes, before_us is None)
        # Positions and counts of deletes are comparable only within one history and one `memory` object. A correction
        # of the clock changes the ages of events without any append.
        basis = (*limits, memory, context.history(), memory.state.corrections)
        ahead_us = 1_000 * min(AHEAD_MS, (policy.max_age_ms or 0) // AHEAD_FRACTION)
        horizon_us = None if before_us is None else before_us + ahead_us
        next_known = _Known(basis, horizon_us, memory.state.position, memory.deletes, [])
        # These are the streams to search. None stands for all that match the pattern.
        names = None
        known = self._known.get(policy.name)
        if known is not None and known.basis == basis and (before_us or 0) <= (known.horizon_us or 0):
            names = await self._possible(known)
            # The streams that are left out were checked only up to the earlier horizon, so it must not move.
            next_known = next_known if names is None else next_known._replace(horizon_us=known.horizon_us)
        is_expired = None if before_us is None else expiry_test(before_us, context.clock_state())
        judge = partial(self._judge, policy, is_expired, least_of)

        def search(connection: Any, after: str) -> tuple[list[str], list[Beyond], str | None]:
            near, through = context.queries.near_limits(
                connection, policy, next_known.horizon_us, names, after
            )
            judged = [judge(connection, each) for each in near]
            return [each.stream_id for each in near], [*filter(None, judged)], through

        wanted: list[Beyond] = []
        after = None if names == [] else ""
        while after is not None:
            near, beyond, after = await context.read_applied(search, after)
            next_known.names.extend(near if len(next_known.names) <= MOST_STREAMS else ())
            wanted += filter(is_wanted, beyond)
            if len(wanted) > most:
                return wanted
        other_policies = {each.name for each in memory.state.policies} - {policy.name}
        self._known = {name: each for name, each in self._known.items() if name in other_policies}
        if sum(len(each.names) for each in (next_known, *self._known.values())) <= MOST_STREAMS:
            self._known[policy.name] = next_known
        return wanted

    async def _possible(self, known: _Known) -> list[str] | None:
        """Return the streams that were near a limit or have changed since, or None if too much has changed."""
        context = self._context
        memory = self._context.memory
        appended = memory.state.position - known.position
        deletes = memory.deletes - known.deletes
        # `last_deleted` names the stream of each of the latest deletes and cuts, but has a limited length.
        if appended > SCAN_LIMIT or deletes > len(memory.last_deleted):
            return None
        names = {*known.names, *islice(reversed(memory.last_deleted), deletes)}
        if appended:
            names.update(await context.read_applied(context.queries.written_after, known.position))
        return sorted(names)

    def _judge(
        self,
        policy: RetentionPolicy,
        is_expired: Callable[[int, int], bool] | None,
        least_of: Callable[[int], int],
        connection: Any,
        near: NearLimit,
    ) -> Beyond | None:
        """Test whether a stream has enough events beyond a limit. This runs on the writer thread."""
        queries = self._context.queries
        # These are the stream's first and last readable versions, and whether it may exceed the size or the age limit.
        stream_id, first, last, may_be_large, may_be_old = near
        # Both are versions. Removal would take the events before `end`, and is due if that reaches `enough`.
        enough = first + least_of(last + 1 - first)
        end = 0 if policy.max_count is None else last + 1 - policy.max_count
        # Removal by age stops at the first event that has not expired, so it reaches `enough` only if both of these
        # events have expired. It is then assumed to take all that it can, which is everything but the last event.
        if (
            is_expired is not None
            and may_be_old
            and all(queries.has_expired(connection, stream_id, at, is_expired) for at in {first, enough - 1})
        ):
            end = last
        # The limits on count and age spare the events after a recent snapshot, because aggregates need them. The size
        # limit is applied afterwards, and so can remove those too.
        snapshot = queries.covering_snapshot(connection, stream_id, last) if end >= enough else None
        end = end_limited_by_snapshot(snapshot, first, end, last)
        if may_be_large:
            end = queries.surplus(connection, stream_id, None, None, policy.max_bytes, end).end
        # A stream that only its snapshot keeps from being due is still returned, because a retention plan must say so.
        if end < enough and snapshot is None:
            return None
        return Beyond(StreamInfo(stream_id, last), end >= enough, snapshot is not None)

    async def misdated(self, pattern: str, before_us: int, most: int) -> list[StreamInfo] | None:
        """Return the streams in which an expired event follows a newer one. `most` and None are as in `beyond`."""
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
