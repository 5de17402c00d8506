"""Decides when a sensor counts as silent."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET

from shoal.model.series.outages import MISSED_PACKETS, MISSED_READINGS, SHORTEST_US
from shoal.sensors.latest.fields import LatestField

# This is a day with an hour to spare.
DAILY_US: Final = 25 * 3_600_000_000


def silence(field: LatestField, heard_us: int, *, reports_daily: bool) -> tuple[int, int] | tuple[None, None]:
    """Return a field's longest normal pause and the time at which it runs out, unless any pause is normal.

    `heard_us` is the time of the stream's latest event. A field that is sent only when it changes is alive as long
    as its sensor sends anything, unless its latest value is unusable.
    """
    # A `regular` field arrives at a steady interval. Any other is sent only when it changes.
    missed_us = int((MISSED_PACKETS if field.lossy else MISSED_READINGS) * (field.interval_us or 0))
    if field.regular:
        pause_us = max(SHORTEST_US, missed_us)
        return pause_us, field.epoch_us + pause_us
    pause_us = max(DAILY_US, missed_us)
    # The sensor now sends something that is no reading, such as `null`, so its former value no longer holds.
    if field.unusable_since_us is not UNSET:
        return pause_us, field.unusable_since_us + SHORTEST_US
    # `reports_daily` says that the sensor has something to send every day, such as diagnostics or a temperature. A
    # plain door contact, in contrast, may rightly stay quiet for weeks.
    return (pause_us, heard_us + pause_us) if reports_daily else (None, None)
