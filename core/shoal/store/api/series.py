"""The result of `store.series`."""

from __future__ import annotations

from datetime import datetime

import msgspec


class SeriesPoint(msgspec.Struct, frozen=True, gc=False):
    """The `count` values of one interval.

    The interval begins at `time`, which has the UTC offset of the requested zone, or at `epoch_us` in microseconds
    since 1970. `last_epoch_us` is the time of `last`. `increase` is None unless it was requested and the series is
    exact. `mean` is None if the sum is too large for a float. `time_mean` weights each value by how long it held. It
    is None in the same cases as `increase`, and also if the point includes a roll-up from before feature level 5.
    Both means are None for a direction whose readings span more than half a turn.

    `reset` says whether the counter fell in this interval, and is assumed to have begun again at 0. It is None without
    an `increase`.
    """

    time: datetime
    epoch_us: int
    min: float
    max: float
    mean: float | None
    last: float
    last_epoch_us: int | None
    count: int
    increase: float | None = None
    time_mean: float | None = None
    reset: bool | None = None


class Series(msgspec.Struct, frozen=True, kw_only=True):
    """A field over time, with a point for each interval that has values, oldest first.

    - `interval_us` is the usual length of an interval. A month counts as 30 days.
    - `sampled` means that only some events were read, so that peaks may be missing and counts are too low.
    - `rolled_up_until` and `roll_up_us` are set if the intervals are finer than the roll-ups or not aligned with them.
      Before that time, the series is only as detailed as intervals of that length.
    - `lost` is the number of events that damage has destroyed, and that could have had values.
    - `ignored` is the number of readings that have failed, or that the overrides `valid` and `ignore` have taken out.
    - If the range has events but none has a number in the field, `events_without_value` is their number, and
      `numeric_fields` suggests other fields.
    """

    points: list[SeriesPoint]
    interval_us: int
    sampled: bool = False
    rolled_up_until: datetime | None = None
    roll_up_us: int | None = None
    lost: int = 0
    events_without_value: int = 0
    numeric_fields: tuple[str, ...] = ()
    ignored: int = 0
