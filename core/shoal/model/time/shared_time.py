"""How the nodes of a cluster share the time, and which time a node uses.

A node whose own clock is synchronised uses that clock. Any other node uses the first of these that applies:

- The median time of the nodes that are synchronised now, so that one wrong clock among three has no effect.
- A time that an operator set on any node, if it is more recent than the time that this node is using.
- The time of nodes that were synchronised earlier, if this node has no time yet.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, Literal, NamedTuple, get_args

import msgspec

from shoal.base.clock import BUILD_EPOCH_US
from shoal.model.time.event_time import LAST_US

LIVE_MS: Final = 10_000
"""How long a node's clock still counts as synchronised after its last synchronised reading.

Polls are one second apart.
"""
HOPS_MAX: Final = 8
TRIP_MS_MAX: Final = 2_000
"""The maximum round-trip time when asking a peer for its clock. A slower response is too imprecise to use."""
READING_US: Final = 10_000
"""The error allowed in a reading of a peer's clock, in addition to half the round-trip time."""
LATER_MS: Final = 5_000
"""The margin for measurement error when deciding whether a time that an operator set is newer.

That time replaces a node's current time only if it was set at least this long after the current time was obtained.
"""


SHOWN_US_MAX: Final = 253_370_764_800_000_000
"""The start of the year 9999. Later times are rejected, because they may not fit the timestamp format."""

TimeSource = Literal["ntp", "peer", "told", "held", "rtc", "unknown"]
SOURCES: Final[Mapping[str, TimeSource]] = {each: each for each in get_args(TimeSource)}


class TimeMessage(msgspec.Struct, frozen=True, array_like=True):
    """A node's report of its time. New fields must be added at the end.

    - `source` is as in `BoardTime`.
    - `known_by` is the id of the node where the time originated, or empty if there is none.
    - `from_operator` is true if the originating node got the time from an operator, and false if from NTP.
    - `age_s` is how many seconds ago the originating node got the time.
    - `hops` is the number of nodes that have forwarded the time.
    """

    time_us: int
    source: str
    known_by: str = ""
    from_operator: bool = False
    age_s: int = 0
    hops: int = 0


class BoardTime(msgspec.Struct, frozen=True):
    """The time on a node, as estimated by another node.

    `source` says where the node got its time:

    - "ntp": its clock is synchronised.
    - "held": its clock was synchronised earlier.
    - "peer": from the node `known_by`.
    - "told": an operator set the time.
    - "rtc": from a hardware clock only.
    - "unknown": none of these.
    """

    time_us: int
    source: TimeSource
    known_by: str


class KnownTime(NamedTuple):
    """A usable wall-clock time, stored as an offset from this node's monotonic clock.

    `known_by`, `from_operator` and `hops` say where the time came from, as in `TimeMessage`. `since_ms` is when the
    source node's clock was last known to be right. `error_us` is the uncertainty of the offset.
    """

    offset_us: int
    known_by: str
    from_operator: bool
    since_ms: int
    hops: int = 0
    error_us: int = 0


def is_plausible(time_us: int) -> bool:
    """Return whether `time_us` is plausible as the current time."""
    return BUILD_EPOCH_US <= time_us <= LAST_US


def known_from(message: TimeMessage, trip_ms: int, now_ms: int) -> KnownTime | None:
    """Convert a peer's report of its time to a `KnownTime`, or return None if the report is unusable.

    `trip_ms` is the round-trip time of the request.
    """
    if not message.known_by or not is_plausible(message.time_us) or trip_ms > TRIP_MS_MAX:
        return None
    if message.age_s < 0 or not 0 <= message.hops < HOPS_MAX:
        return None
    # The peer is taken to have read its clock halfway through the round trip.
    half_us = trip_ms * 500
    return KnownTime(
        message.time_us + half_us - now_ms * 1000,
        message.known_by,
        message.from_operator,
        now_ms - message.age_s * 1000,
        message.hops + 1,
        half_us + READING_US,
    )


def choose(
    known: KnownTime | None, received: Iterable[KnownTime], own_id: str, now_ms: int
) -> KnownTime | None:
    """Choose which reported time to follow, on a node whose own clock is not synchronised.

    `known` is the previous choice. Reports that originated from this node itself are ignored, unless `known` is None,
    as after a restart.
    """
    others = [each for each in received if known is None or each.known_by != own_id]
    live = [each for each in others if not each.from_operator and now_ms - each.since_ms < LIVE_MS]
    if live:
        return _steady(known, _middle(live, known))
    latest = max(others, key=lambda each: each.since_ms, default=None)
    if known is None:
        return (
            latest
            if latest is None or latest.from_operator
            else _middle([e for e in others if not e.from_operator])
        )
    if latest is not None and latest.from_operator and latest.since_ms > known.since_ms + LATER_MS:
        return latest
    # If the node that supplied `known` has reported again, use that report. It is more precise than extrapolating
    # `known` with the local clock.
    same = [
        e
        for e in others
        if (e.known_by, e.from_operator, e.hops) == (known.known_by, known.from_operator, known.hops)
    ]
    return _steady(known, same[0]) if same else known


def _middle(each: Iterable[KnownTime], before: KnownTime | None = None) -> KnownTime:
    """Return the lower median of the known times, using one time from each source node.

    `before` is the previous result. If the node that supplied `before` is still within its measurement error of the
    median, that node's time is returned instead.
    """
    nearest: dict[str, KnownTime] = {}
    for one in sorted(each, key=lambda one: one.hops):
        nearest.setdefault(one.known_by, one)
    middle_us = sorted(one.offset_us for one in nearest.values())[(len(nearest) - 1) // 2]
    same = None if before is None else nearest.get(before.known_by)
    if same is not None and abs(same.offset_us - middle_us) <= same.error_us:
        return same
    return next(one for one in nearest.values() if one.offset_us == middle_us)


def _steady(known: KnownTime | None, found: KnownTime) -> KnownTime:
    """Return the new time estimate `found`, but keep the old clock offset if the offset has barely changed.

    A change within the measurement error is ignored, so that noise does not move the node's time back and forth.
    """
    if known is not None and abs(known.offset_us - found.offset_us) <= found.error_us:
        return found._replace(offset_us=known.offset_us)
    return found
