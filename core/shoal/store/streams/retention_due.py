"""Rules out in one query that a retention policy has work, because an evaluation takes several for each stream.

Each query wakes two threads, which an idle node should not do hundreds of times in every round.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any, Final

from shoal.errors import DatabaseCorrupt
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.lost import is_lost
from shoal.model.machine.retention_policies import end_limited_by_snapshot
from shoal.store.common.ports import Bounds
from shoal.store.pipeline.context import StoreContext
from shoal.store.streams.removals import first_recent
from shoal.types import MAX_VERSION, RetentionPolicy

MOST_STREAMS: Final = 1_000
"""More streams than this would hold up the writer thread for too long."""
_ONE_ROW: Final = Bounds(0, MAX_VERSION, "forward", 1, 0)


async def may_be_due(
    context: StoreContext,
    policy: RetentionPolicy,
    before_us: int | None,
    least_of: Callable[[int], int],
    skipped: Collection[str],
) -> bool:
    """Return False only if the policy would remove too few events from each stream that is not `skipped`.

    `least_of` takes the number of a stream's events, and returns how many of them are worth removing.
    """
    queries, clock = context.queries, context.clock_state()

    def is_old(connection: Any, stream_id: str, version: int) -> bool:
        if before_us is None:
            return False
        rows = queries.stream_rows(connection, stream_id, version, version, _ONE_ROW)
        return any(map(is_lost, rows)) or first_recent(rows, before_us, clock) is None

    def is_due(connection: Any, stream_id: str, last: int) -> bool:
        head = queries.head(connection, stream_id)
        first = 0 if head is None else head.visible_from
        least = least_of(last + 1 - first)
        end = 0 if policy.max_count is None else last + 1 - policy.max_count
        if all(is_old(connection, stream_id, version) for version in (first, first + least - 1)):
            end = last
        if end > first:
            latest = queries.covering_snapshot(connection, stream_id, last)
            end = end_limited_by_snapshot(latest, first, end, last)
        return queries.surplus(connection, stream_id, None, None, policy.max_bytes, end).end - first >= least

    def any_is_due(connection: Any) -> bool:
        system = policy.pattern.startswith(SYSTEM_PREFIX)
        streams = queries.streams(connection, "", policy.pattern, None, MOST_STREAMS + 1, system)
        return len(streams) > MOST_STREAMS or any(
            is_due(connection, each.stream_id, each.version)
            for each in streams
            if each.stream_id not in skipped
        )

    try:
        return await context.read_applied(any_is_due)
    except DatabaseCorrupt:  # the evaluation skips the damaged streams
        return True
