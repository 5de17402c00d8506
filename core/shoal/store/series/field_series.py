"""`store.series` of a store in this process."""

from __future__ import annotations

import math

from shoal.model.series.series import SeriesQuery
from shoal.store.api.series import Series, SeriesPoint
from shoal.store.api.series_request import in_turns, local_time
from shoal.store.common.ports import Scope
from shoal.store.series.scans import LocalScans


async def read_series(scans: LocalScans, query: SeriesQuery) -> Series:
    """Read the series of one stream. Wait for its summaries, which a script would close the store too early to get."""
    scope = Scope(system=True)
    lost = await scans.lost(scope, query.stream_id, None)
    found = await scans.awaited_series(query, scope)
    increases = {start_us: each for start_us, each in found.increases.items() if math.isfinite(each)}
    points = await in_turns(
        SeriesPoint(
            time=local_time(start_us, query),
            epoch_us=start_us,
            min=each.minimum,
            max=each.maximum,
            mean=each.mean,
            last=each.last.number,
            last_epoch_us=each.last.clock_us,
            count=each.events,
            increase=increases.get(start_us),
            time_mean=found.time_means.get(start_us),
            reset=start_us in found.resets if start_us in increases else None,
        )
        for start_us, each in found.points.items()
    )
    until_us = found.rolled_up_until_us
    return Series(
        points=points,
        interval_us=found.interval_us,
        sampled=found.sampled,
        rolled_up_until=None if until_us is None else local_time(until_us, query),
        roll_up_us=found.roll_up_us,
        lost=lost + found.lost,
        ignored=found.ignored,
        events_without_value=found.events_without_value,
        numeric_fields=found.numeric_fields,
    )
