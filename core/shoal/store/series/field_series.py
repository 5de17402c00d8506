"""`store.series`: its arguments and its result, which all stores share, and the read of a store in this process."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from typing import Final, NamedTuple

from shoal.base.caller_warnings import warn_caller
from shoal.errors import InvalidRequest, SampledSeriesWarning
from shoal.model.encoding.names import check_stream_id
from shoal.model.series.series import Fields, SeriesQuery, field_path
from shoal.model.time.timestamps import parse_timestamp
from shoal.store.api.series import Series, SeriesPoint
from shoal.store.common.checks import flag
from shoal.store.common.ports import Scope
from shoal.store.series.scans import LocalScans, calendar
from shoal.types import Limits, Moment

POINTS: Final = 200
"""The number of intervals without `every`."""

_TURN_POINTS: Final = 1_000
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_UNITS: Final = {
    "w": timedelta(weeks=1),
    "d": timedelta(days=1),
    "h": timedelta(hours=1),
    "m": timedelta(minutes=1),
}


class SeriesRequest(NamedTuple):
    """The arguments of shoal.store.api.Store.series."""

    stream: str
    field: str
    since: Moment | None
    until: Moment | None
    every: str | timedelta | None
    zone: str | tzinfo | None
    increase: bool
    time_mean: bool = False

    async def query(self, limits: Limits) -> SeriesQuery:
        """Validate the arguments, and convert them as the HTTP route does. Raises InvalidRequest."""
        check_stream_id(self.stream, limits, "stream")
        return SeriesQuery(
            None,
            self.stream,
            Fields(field_path(self.field, "field")),
            None if self.since is None else parse_timestamp(self.since, "since"),
            None if self.until is None else parse_timestamp(self.until, "until"),
            POINTS,
            every=await calendar(self.every_text(), self.zone_name()),
            increase=flag("increase", self.increase),
            time_mean=flag("time_mean", self.time_mean),
        )

    def every_text(self) -> str | None:
        """Return `every` as text. A timedelta gets the largest unit that divides it. Raises InvalidRequest."""
        every = self.every
        if every is None or isinstance(every, str):
            return every
        if isinstance(every, timedelta):
            for unit, length in _UNITS.items():
                if every >= length and not every % length:
                    return f"{every // length}{unit}"
        raise InvalidRequest(
            f"every must be a text such as '1h' or '1mo', or a timedelta of whole minutes, not {every!r:.60}",
            pointer="every",
        )

    def zone_name(self) -> str | None:
        """Return `zone` as a name or an offset. Raises InvalidRequest."""
        zone = self.zone
        if zone is None or isinstance(zone, str):
            return zone
        if isinstance(zone, timezone):
            return _EPOCH.replace(tzinfo=zone).isoformat().partition("00:00:00")[2]
        if isinstance(key := getattr(zone, "key", None), str):
            return key
        raise InvalidRequest(
            f"zone must be a name such as 'Europe/Berlin', a ZoneInfo or a datetime.timezone, not {zone!r:.60}",
            pointer="zone",
        )


def local_time(epoch_us: int, query: SeriesQuery) -> datetime:
    """Return a time with the offset of the query's zone.

    The offset is fixed, because Python takes the two hours at the end of daylight saving time for equal within a zone.
    """
    utc = _EPOCH + timedelta(microseconds=epoch_us)
    try:
        local = utc.astimezone(query.every.zone if query.every else UTC)
    except OverflowError:  # The local time is before the year 1 or after the year 9999.
        return utc
    return utc.astimezone(timezone(local.utcoffset() or timedelta()))


async def in_turns(points: Iterable[SeriesPoint]) -> list[SeriesPoint]:
    """Collect points, and let other tasks run meanwhile, because there may be 50,000."""
    found = []
    for point in points:
        found.append(point)
        if len(found) % _TURN_POINTS == 0:
            await asyncio.sleep(0)
    return found


def warned_if_sampled(series: Series) -> Series:
    """Issue a SampledSeriesWarning if `series` is not exact, and return it."""
    if series.sampled:
        warn_caller(
            SampledSeriesWarning(
                "the series is only a sample, so peaks may be missing and counts are too low: ask again in a few "
                "seconds, or for a shorter range"
            )
        )
    return series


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
