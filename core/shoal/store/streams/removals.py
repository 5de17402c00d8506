"""The rules that determine how many events `scavenge` removes from the beginning of a stream."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from shoal.errors import InvalidRequest
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.machine.head import Head
from shoal.model.rows import CLOCK_US, VERSION, Row
from shoal.model.time.event_time import capped_us
from shoal.model.time.steady_time import ClockState
from shoal.model.time.timestamps import happened, parse_timestamp
from shoal.store.common.checks import check_range
from shoal.types import MAX_VERSION, Moment, Snapshot

STREAMS_AT_ONCE: Final = 200
"""The most streams that one `scavenge_matching` call with a `limit` visits. This bounds the call's duration."""
ARCHIVED_STREAMS_AT_ONCE: Final = 10
"""The maximum number of streams that one `scavenge_matching` call with a `limit` archives.

It is low because archiving a stream takes several syncs, which are slow on USB sticks.
"""

MAX_CLOCK_LAG_US: Final = 365 * 86_400_000_000
"""An untrusted clock is assumed to be behind the real time by at most this much."""


def check_removal(
    before_version: int | None, before: Moment | None, keep_versions: int | None, limit: int | None
) -> None:
    """Raise InvalidRequest if the arguments do not specify how much to remove."""
    if before_version is None and before is None and keep_versions is None:
        raise InvalidRequest(
            "specify which events to remove with before_version, before or keep_versions",
            pointer="before_version",
        )
    if before is not None:
        parse_timestamp(before, "before")
    for name, value, minimum in (
        ("before_version", before_version, 0),
        ("keep_versions", keep_versions, 1),
        ("limit", limit, 1),
    ):
        if value is not None:
            check_range(name, value, minimum, MAX_VERSION)


def check_roll_up_removal(before: Moment | None, **others: object) -> int:
    """Return the time before which roll-ups are to go. Raises InvalidRequest if it is missing, or `others` are set."""
    for name, value in others.items():
        if value is not None:
            raise InvalidRequest(f"roll-ups are removed only by time: leave out {name}", pointer=name)
    if before is None:
        raise InvalidRequest("specify which roll-ups to remove with before", pointer="before")
    return parse_timestamp(before, "before")


def first_recent(rows: Iterable[Row], before_us: int, clock: ClockState) -> int | None:
    """Return the version of the first event that happened at or after `before_us`, or None."""
    is_expired = expiry_test(before_us, clock)
    return next((row[VERSION] for row in rows if not is_expired(happened(row), row[CLOCK_US])), None)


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


def end_of_removal(
    head: Head, before_version: int | None, recent: int | None, keep_versions: int | None
) -> int:
    """Return the first version to keep. `recent` is the first version that is too new to remove, or None."""
    # `head.version` is that of the last event, which always stays. The events before `visible_from` are gone already.
    end = head.version
    if before_version is not None:
        end = min(end, before_version)
    if recent is not None:
        end = min(end, recent)
    if keep_versions is not None:
        end = min(end, head.version + 1 - keep_versions)
    return max(end, head.visible_from)


def require_cover(stream_id: str, latest: Snapshot | None, end: int) -> None:
    """Raise InvalidRequest unless the snapshot `latest` includes all events before version `end`.

    System streams need no snapshot.
    """
    if stream_id.startswith(SYSTEM_PREFIX):
        return
    if latest is None or latest.version < end - 1:
        has = "no snapshot" if latest is None else f"no snapshot later than version {latest.version}"
        fewer = "" if latest is None else f"remove fewer events (--before-version {latest.version + 1}), or "
        raise InvalidRequest(
            f"stream {stream_id!r} has {has}, so it could not be aggregated after the removal. Save a "
            f"snapshot of version {end - 1} or later first. A program that computes its own state must save that "
            f"itself; `shoal snapshot save` serves only `shoal aggregate`. Otherwise {fewer}turn this check off "
            "(pass --no-snapshot, or require_snapshot: false over HTTP)",
            pointer="require_snapshot",
        )
