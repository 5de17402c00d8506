"""`store.series`: what all stores do with its arguments and its result."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from typing import Final, NamedTuple

from shoal.base.amounts import UNITS_US
from shoal.errors import InvalidRequest, Timeout
from shoal.model.encoding.names import check_stream_id
from shoal.model.series.calendar import Every, parse_every, parse_length, parse_shift
from shoal.model.series.series import Fields, SeriesQuery, field_path
from shoal.model.time.timestamps import parse_timestamp
from shoal.store.api.series import Series, SeriesPoint
from shoal.store.common.checks import flag
from shoal.store.common.zones import parse_zone
from shoal.types import Limits, Moment

POINTS: Final = 200
"""The number of intervals without `every`."""

_TURN_POINTS: Final = 1_000
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MINUTE: Final = timedelta(minutes=1)
_WEEK: Final = timedelta(weeks=1)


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
    offset: str | timedelta | None = None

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
            every=await calendar(self.every_text(), self.zone_name(), self.offset_text()),
            increase=flag("increase", self.increase),
            time_mean=flag("time_mean", self.time_mean),
        )

    def every_text(self) -> str | None:
        """Return `every` as a whole number with one unit, which is how it is sent. Raises InvalidRequest."""
        every = self.every
        if every is None:
            return None
        if isinstance(every, timedelta) and every >= _MINUTE and not every % _MINUTE:
            every = f"{every // _MINUTE}m" if every % _WEEK else f"{every // _WEEK}w"
        if isinstance(every, str):
            multiple, unit = parse_length(every)
            return f"{multiple}{unit}"
        raise InvalidRequest(
            f"every must be a text such as '1h' or '1mo', or a timedelta of whole minutes, not {every!r:.60}",
            pointer="every",
        )

    def offset_text(self) -> str | None:
        """Return `offset` in minutes, which is how it is sent. Raises InvalidRequest."""
        offset: object = self.offset
        if offset is None:
            return None
        if isinstance(offset, str):
            return f"{parse_shift(offset) // UNITS_US['m']}m"
        if isinstance(offset, timedelta) and not offset % _MINUTE:
            return f"{offset // _MINUTE}m"
        raise InvalidRequest(
            f"offset must be a text such as '6h', or a timedelta of whole minutes, not {offset!r:.60}",
            pointer="offset",
        )

    def zone_name(self) -> str | None:
        """Return `zone` as a name or an offset. Raises InvalidRequest."""
        zone = self.zone
        if zone is None or isinstance(zone, str):
            return zone
        if isinstance(zone, timezone):
            # This takes `+01:00` from `1970-01-01T00:00:00+01:00`.
            return _EPOCH.replace(tzinfo=zone).isoformat().partition("00:00:00")[2]
        if isinstance(key := getattr(zone, "key", None), str):
            return key
        raise InvalidRequest(
            f"zone must be a name such as 'Europe/Berlin', a ZoneInfo or a datetime.timezone, not {zone!r:.60}",
            pointer="zone",
        )


async def calendar(every: str | None, zone: str | None, offset: str | None) -> Every | None:
    """Return the intervals that these parameters of a series name. Raises InvalidRequest."""
    if every is None:
        if zone is None and offset is None:
            return None
        name = "offset" if zone is None else "zone"
        raise InvalidRequest(
            f"the {name} applies only to intervals of the calendar: add every, such as 1d", pointer=name
        )
    local = UTC if zone is None else await asyncio.to_thread(parse_zone, zone, "zone")
    return parse_every(every, local, offset)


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


def require_exact(series: Series, *, allow_sample: bool) -> Series:
    """Return `series`. Raises Timeout if it is only a sample, and the caller does not accept that."""
    if series.sampled and not allow_sample:
        raise Timeout(
            "the node has only a sample of this series, in which peaks may be missing and counts are too low: ask "
            "again in a few seconds or for a shorter range, or pass allow_sample=True"
        )
    return series
