"""Estimates when a disk is full, from its growth and from the retention policies that will end that growth.

A sample of recent events tells which streams grow, so the cost does not depend on the number of streams.

The caller takes these steps:

1. `growing_streams` divides a store's daily events among the sampled streams, and leaves out imports.
2. `with_large_streams` adds the streams whose events are large, but may be too few to be sampled.
3. `calibrated` raises their growth towards the measured growth of the databases.
4. `days_of_growth` says for how long each stream grows until a policy holds its size steady.
5. `days_until_full` adds up this growth, the unexplained rest and that of other (*foreign*) programs. It finds by
   bisection the day on which the sum reaches the free space.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from shoal.model.machine.retention_policies import gives_way, governs
from shoal.node.forecast.history import DAY_MS, growth_per_day
from shoal.storage.queries.growth import LargeStream, SampledEvent
from shoal.store.streams.surplus import MIN_EVENTS, MIN_FRACTION
from shoal.types import RetentionPolicy

HORIZON_DAYS: Final = 1e8
"""A disk that is not full after this many days counts as never filling up."""
FOREIGN_DAYS: Final = 365
"""Other programs count only if they alone would fill the disk within this time. Less is the noise of any system."""
OVERDUE_DAYS: Final = 3
"""A policy does not work, for example because a subscription holds events, if it is this far behind."""
PACKING: Final = 2
"""Events take at most this many times their size, because they do not fill the pages of the database."""
INTACT: Final = 0.9
"""A day is typical if this share of its sampled events is still stored."""


class Growing(NamedTuple):
    """A stream of the sample. `bytes_per_day` includes the streams like it that the sample has missed.

    The other fields are those of this stream alone. `has_ended` says that the sample met only its last event, which
    retention never removes.
    """

    store: str
    stream_id: str
    bytes_per_day: float
    events_per_day: float
    event_bytes: float
    events: int
    age_days: float
    has_ended: bool


class Rules(NamedTuple):
    """The retention policies of each store.

    Age limits apply in `age_wait_days`, which is infinite without a synchronised clock. `are_new` says that the
    policies have had no time to act yet. `rolling_up` has the store and name of each policy that keeps roll-ups.
    """

    policies: Mapping[str, Sequence[RetentionPolicy]]
    age_wait_days: float = 0.0
    are_new: bool = False
    rolling_up: Collection[tuple[str, str]] = ()


class Disk(NamedTuple):
    """A disk with `room_bytes` left for events, and by how much the databases and other programs fill it each day.

    `was_cut` says that a new policy has removed events whose growth is in `own_per_day`, but which the sample missed.
    """

    room_bytes: int
    own_per_day: float
    foreign_per_day: float = 0.0
    streams: Sequence[Growing] = ()
    was_cut: bool = False

    @property
    def unexplained_per_day(self) -> float:
        """The growth of snapshots, subscriptions and streams that the sample has missed. No known policy ends it."""
        explained = sum(each.bytes_per_day for each in self.streams)
        return 0.0 if self.was_cut else max(0.0, self.own_per_day - explained)


def growing_streams(
    store: str, days: Sequence[Sequence[SampledEvent | None]], events_per_day: float, now_us: int
) -> list[Growing]:
    """Return the streams that grow, from a sample of each day's events. None stands for a removed event."""
    # `days` is oldest first, and `events_per_day` is the rate of the whole store.
    #
    # A stream's rate is normally the store's rate times its `share`, which is its fraction of all events since the
    # sampled one. A large import into another stream makes that share too small. So the stream's own events since it
    # was first sampled (`later_events`), divided by the days since then, set a lower bound.
    least_per_day: dict[str, float] = {}
    for index, day in enumerate(days):
        for each in filter(None, day):
            least_per_day.setdefault(
                each.stream_id, min(events_per_day, each.later_events / (len(days) - index))
            )
    # Where retention has removed much of a day, the rest is not typical. Such days count only if there are no others.
    days = [day for day in days if day]
    days = [day for day in days if day.count(None) <= (1 - INTACT) * len(day)] or days
    # `seen` counts the days on which each stream was sampled.
    seen = Counter(name for day in days for name in {each.stream_id for each in day if each})
    by_stream: dict[str, list[SampledEvent]] = defaultdict(list)
    for event in (each for day in days for each in day if each):
        by_stream[event.stream_id].append(event)
    # An import will not recur, so it is left out. A stream counts as one if it was seen on only one day while another
    # was seen on several, and if it fills over an eighth of a day's sample. The last condition keeps short streams,
    # such as one for each order, of which there are new ones every day.
    imported = {
        name
        for name, events in by_stream.items()
        if seen[name] == 1 < max(seen.values()) and len(events) > len(days[0]) // 8
    }
    sample_size = sum(map(len, days)) - sum(len(by_stream.pop(name)) for name in imported)
    growing = []
    for name, events in by_stream.items():
        first = min(events, key=lambda each: each.version)
        size = sum(each.bytes for each in events)
        growing.append(
            Growing(
                store,
                name,
                bytes_per_day=events_per_day * size / sample_size,
                events_per_day=max(events_per_day * first.share, least_per_day[name]),
                event_bytes=size / len(events),
                events=first.stream_events,
                age_days=_age_days(first, now_us),
                has_ended=first.is_last,
            )
        )
    return growing


def with_large_streams(
    store: str, streams: Sequence[Growing], large: Sequence[LargeStream], now_us: int
) -> list[Growing]:
    """Add the `large` streams that grow. Their counts replace what the sample says of them."""
    by_name = {each.stream_id: each for each in streams}
    # `latest` has a stream's latest events, and `counts` has pairs of a time and the events it had gained by then.
    for latest, counts, _ in large:
        if rate := growth_per_day(counts):
            last = latest[-1]
            size = sum(each.bytes for each in latest) / len(latest)
            age_days = _age_days(last, now_us)
            by_name[last.stream_id] = Growing(
                store, last.stream_id, rate * size, rate, size, last.stream_events, age_days, has_ended=False
            )
    return [*by_name.values()]


def _age_days(event: SampledEvent, now_us: int) -> float:
    return max(0, now_us - event.oldest_us) / 1000 / DAY_MS


def calibrated(streams: Sequence[Growing], own_per_day: float) -> list[Growing]:
    """Raise the growth of `streams` to what was measured, as far as half-empty pages can explain the difference."""
    total = sum(each.bytes_per_day for each in streams)
    factor = min(PACKING, max(1, own_per_day / total)) if total else 1
    return [each._replace(bytes_per_day=each.bytes_per_day * factor) for each in streams]


def days_to_limit(stream: Growing, policy: RetentionPolicy, age_wait_days: float) -> float:
    """Return for how many days a stream grows until `policy` removes events. It is negative if that is overdue."""
    if stream.has_ended or not governs(policy, stream.stream_id):
        return math.inf

    def with_batch(kept_days: float) -> float:
        """Add the time in which enough events become due, because retention removes them only in batches."""
        # A batch is due at `MIN_EVENTS`, or at 1 / `MIN_FRACTION` of the stream, which includes the batch itself.
        return kept_days + min(kept_days / (MIN_FRACTION - 1), MIN_EVENTS / stream.events_per_day)

    # Both limits are expressed as numbers of events, and then as the days that the stream needs to reach them.
    counts = (policy.max_count, policy.max_bytes and policy.max_bytes / stream.event_bytes)
    days = [
        with_batch(count / stream.events_per_day) - stream.events / stream.events_per_day
        for count in counts
        if count
    ]
    if policy.max_age_ms is not None:
        by_age = with_batch(policy.max_age_ms / DAY_MS) - stream.age_days
        days.append(max(by_age, age_wait_days) if age_wait_days else by_age)
    return min(days, default=math.inf)


def days_of_growth(stream: Growing, rules: Rules, proposed: Sequence[RetentionPolicy] = ()) -> float:
    """Return for how many more days a stream grows, if its store also gets the `proposed` policies."""

    def soonest(policies: Sequence[RetentionPolicy]) -> float:
        return min((days_to_limit(stream, each, rules.age_wait_days) for each in policies), default=math.inf)

    stored = rules.policies.get(stream.store, ())
    days = soonest([each for each in stored if not gives_way(each, [*stored, *proposed], stream.stream_id)])
    if days < -OVERDUE_DAYS and not rules.are_new:
        return math.inf  # whatever holds the events back would hold another policy back too
    return max(0.0, min(days, soonest(proposed)))


def days_until_full(disk: Disk, growth_days: Sequence[float]) -> float | None:
    """Return the days until `disk` is full, or None if it never is. `growth_days` has a value for each stream."""
    foreign = disk.foreign_per_day if disk.foreign_per_day * FOREIGN_DAYS >= disk.room_bytes else 0.0
    unexplained = disk.unexplained_per_day

    def growth(days: float) -> float:
        pairs = zip(disk.streams, growth_days, strict=True)
        own = unexplained * days + sum(stream.bytes_per_day * min(days, limit) for stream, limit in pairs)
        # The sample is only an estimate, so the measured growth of the databases caps it.
        return min(own, disk.own_per_day * days) + foreign * days

    low, high = 0.0, HORIZON_DAYS
    if growth(high) <= max(0, disk.room_bytes):
        return None
    while high - low > 0.01:
        middle = (low + high) / 2
        low, high = (middle, high) if growth(middle) < disk.room_bytes else (low, middle)
    return round(high, 1)
