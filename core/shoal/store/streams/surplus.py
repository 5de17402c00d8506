"""Determines a stream's *surplus*: the range of its oldest events that exceed the limits of a retention policy.

A stream is *due* once its surplus is worth a write. For example, a policy keeps 100,000 events, and a stream has
100,400. A plan shows a surplus of 400, but the removal waits until it is 1,000. From 500 on the stream is *nearly due*,
and is shortened if enough other events go anyway.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from shoal.model.machine.head import Head
from shoal.model.time.timestamps import EARLIEST_US
from shoal.store.common.ports import Surplus
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.snapshot_holds import snapshot_holds
from shoal.store.reads.stream_reads import live_head
from shoal.store.streams.scavenging import first_retained
from shoal.types import RetentionPolicy, StreamInfo

MIN_EVENTS: Final = 1_000
MIN_FRACTION: Final = 16
"""To save disk writes, events are removed only once MIN_EVENTS, or 1/MIN_FRACTION of the stream, can go."""


class Found(NamedTuple):
    """The events that a retention policy would remove from one stream.

    `recent` is the version of the first event that the limits on age and count would keep. `classes` has the classes
    whose snapshots keep events before that, each with the first such version.
    """

    stream_id: str
    head: Head
    surplus: Surplus
    recent: int
    classes: dict[str, int]


def due_at(events: int) -> int:
    """Return the surplus at which a stream with this many events is due."""
    return max(1, min(MIN_EVENTS, -(-events // MIN_FRACTION)))


def nearly_due_at(events: int) -> int:
    """Return the surplus at which a stream with this many events is nearly due."""
    return -(-due_at(events) // 2)


def expired_before_us(policy: RetentionPolicy, now_us: int | None) -> int | None:
    """Return the time before which events have expired, or None if there is no age limit or no trusted time."""
    if policy.max_age_ms is None or now_us is None:
        return None
    return max(EARLIEST_US + 1, now_us - policy.max_age_ms * 1_000)


async def find_surplus(
    context: StoreContext,
    policy: RetentionPolicy,
    stream: StreamInfo,
    before_us: int | None,
    *,
    ignore_snapshots: bool = False,
) -> Found:
    """Return the events that the policy would remove from a stream. Raises StreamNotFound, StreamTombstoned."""
    stream_id = stream.stream_id
    last = stream.version
    head = await live_head(context, stream_id)
    # The limit that removes most decides `end`. The stream's last event always stays.
    end = 0
    if before_us is not None:
        first_recent = await first_retained(context, stream_id, head, before_us)
        end = last if first_recent is None else min(last, first_recent)
    if policy.max_count is not None:
        end = max(end, last + 1 - policy.max_count)

    def limited(connection: object) -> Found:
        # Snapshots can hold back the removal by age and by count. The limit on bytes is applied afterwards, so no
        # snapshot holds that back.
        queries = context.queries
        classes = (
            {} if ignore_snapshots else snapshot_holds(connection, queries, stream_id, head.visible_from, end)
        )
        before_version = min([end, *classes.values()])
        surplus = queries.surplus(connection, stream_id, None, None, policy.max_bytes, before_version)
        return Found(stream_id, head, surplus, end, classes if surplus.end < end else {})

    return await context.read_applied(limited)
