"""`shoal series`: prints a field over time, from events and roll-ups alike.

Without --every, one series is read. With it, the range may have more intervals than a response can hold. So a coarse
*overview* is read first, and `_in_parts` then reads the times in which that has points. Each part is read with a margin
on both sides, whose points are dropped.

A node may answer with a sample while it summarises a long series. `_exact` repeats each read until it is exact.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime, tzinfo
from functools import partial
from typing import Any, Final

import click
from msgspec.structs import replace

from shoal.base.amounts import format_duration
from shoal.base.csv_text import CsvWriter, wall_clock
from shoal.errors import Timeout
from shoal.model.series.calendar import Every, parse_every
from shoal.model.time.timestamps import EARLIEST_US, LATEST_US, Span
from shoal.store.api import Series, SeriesPoint, Store
from shoal.store.common.zones import parse_zone
from shoal.types import timestamp
from shoal_host.arguments.options import NAME, Target, examples, target_options, with_store
from shoal_host.arguments.times import Edge, read_time
from shoal_host.terminal.exits import one_line
from shoal_host.terminal.output import note, print_json, print_table, print_verbatim
from shoal_host.terminal.progress import ProgressBar

PART_INTERVALS: Final = 5_000
"""How many intervals one request asks for, so that a small board answers in time."""
MARGIN_US: Final = 2 * 3_600_000_000
"""Parts overlap by this much, because an increase depends on the readings on both sides of its interval."""
PATIENCE_S: Final = 900.0
"""How long the node may take to summarise a long series for the first time."""

_Read = Callable[..., Awaitable[Series]]


@click.command(
    epilog=examples(
        "shoal series home/attic temperature --every 1d --since 30d",
        "shoal series meter kwh --every 1mo --increase --zone Europe/Berlin --csv",
        "shoal series press parts --every 8h --offset 6h --increase --zone Europe/Berlin",
    )
)
@click.argument("stream_id", metavar="STREAM", type=NAME)
@click.argument("field", metavar="FIELD", type=NAME)
@click.option(
    "--every", metavar="LENGTH", help="The interval: 15m, 1h, 1d, 1w, 1mo. Without it, there are 200."
)
@click.option(
    "--zone",
    metavar="ZONE",
    help="The time zone of intervals and times, such as Europe/Berlin.  [default: UTC]",
)
@click.option(
    "--offset",
    metavar="LENGTH",
    help="Begin the intervals this much later on the zone's clock, as for shifts: 6h, 5h45m, -2h.",
)
@click.option("--increase", is_flag=True, help="Add how much a counter grew in each interval.")
@click.option("--time-mean", is_flag=True, help="Add the mean that weights each value by how long it held.")
@click.option(
    "--since",
    metavar="TIME",
    help="Events that happened at or after this time: yesterday, 2h, 2026-12-12, '2026-12-12 18:00'.",
)
@click.option(
    "--until",
    metavar="TIME",
    help="Events that happened at or before this time; a date includes the whole day.",
)
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV.")
@target_options
def series(
    target: Target,
    stream_id: str,
    field: str,
    *,
    every: str | None,
    zone: str | None,
    offset: str | None,
    increase: bool,
    time_mean: bool,
    since: str | None,
    until: str | None,
    as_csv: bool,
    as_json: bool,
) -> None:
    """Print the minimum, maximum and mean of FIELD for each interval.

    The roll-ups of removed events count too. An interval without readings has no row.

    With --json it prints one document: {"points", "interval_us", ...}.
    """
    if as_csv and as_json:
        raise click.UsageError("pass --csv or --json, not both")
    for option, value in (("--zone", zone), ("--offset", offset)):
        if value is not None and every is None:
            raise click.UsageError(f"{option} needs --every, such as --every 1d")
    local = UTC if zone is None else parse_zone(zone, "--zone")
    calendar = None if every is None else parse_every(every, local, offset)
    asked = Span(_time(since, "since", local, EARLIEST_US), _time(until, "until", local, LATEST_US))
    if asked.since_us > asked.until_us:
        raise click.UsageError("--since is later than --until")
    measures = {"increase": increase, "time_mean": time_mean}

    async def fetch(store: Store) -> Series:
        read = partial(_exact, partial(store.series, stream_id, field), work)
        # With --every, this first read is only an overview, which shows in which times there are readings.
        found = await read(asked, **(measures if calendar is None else {}))
        if not found.points:
            await store.streams.read_page(stream_id, None, 1)  # it raises for a stream that does not exist
        if calendar is None:
            return found
        read_part = partial(read, every=every, zone=zone, offset=offset, **measures)
        return await _in_parts(read_part, found, asked, calendar)

    with ProgressBar("reading the series") as work:
        found: Series = with_store(target, fetch)
    if as_json:
        print_json(found)
    elif as_csv:
        _print_csv(stream_id, found, measures, has_zone=zone is not None)
    else:
        columns = ["min", "max", "mean", "last", "count", *filter(measures.get, measures)]
        if any(each.reset for each in found.points):
            columns.append("reset")
        print_table(["time", *columns], (_row(each, columns) for each in found.points))
    for remark in _remarks(found, field):
        note(one_line(remark))


def _time(text: str | None, edge: Edge, zone: tzinfo, default_us: int) -> int:
    try:
        return default_us if text is None else read_time(text, edge, datetime.now(UTC), zone)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=f"--{edge}") from error


async def _exact(read: _Read, work: ProgressBar, span: Span, **options: Any) -> Series:
    """Ask until the series is no sample. The client pauses between its requests."""
    since, until = (None if each in {EARLIEST_US, LATEST_US} else timestamp(each) for each in span)
    deadline_s = time.monotonic() + PATIENCE_S
    while (found := await read(since=since, until=until, allow_sample=True, **options)).sampled:
        work.advance(0)
        if time.monotonic() > deadline_s:
            raise Timeout("the node has only a sample of this series: try again, or shorten it with --since")
    work.advance(len(found.points))
    return found


async def _in_parts(read: _Read, overview: Series, asked: Span, every: Every) -> Series:
    """Read the times in which `overview` has points, since one response has a limited number of intervals."""
    whole = replace(overview, points=[], interval_us=every.length_us, rolled_up_until=None, roll_up_us=None)
    # Everything before `next_us` has been read. Each part begins and ends at the boundary of an interval.
    next_us = EARLIEST_US
    for overview_point in overview.points:
        while next_us < min(overview_point.epoch_us + overview.interval_us, asked.until_us + 1):
            first_us = every.around(max(next_us, overview_point.epoch_us)).since_us
            next_us = every.around(min(first_us + PART_INTERVALS * every.length_us, LATEST_US)).until_us + 1
            left_margin, right_margin = (
                every.around(max(first_us - MARGIN_US, EARLIEST_US)),
                every.around(min(next_us + MARGIN_US, LATEST_US)),
            )
            part = await read(
                Span(max(asked.since_us, left_margin.since_us), min(asked.until_us, right_margin.until_us))
            )
            whole.points.extend(each for each in part.points if first_us <= each.epoch_us < next_us)
            if part.rolled_up_until is not None:
                whole = replace(whole, rolled_up_until=part.rolled_up_until, roll_up_us=part.roll_up_us)
    return whole


def _row(point: SeriesPoint, columns: list[str]) -> list[str]:
    return [point.time.isoformat(" ", "seconds"), *(_cell(getattr(point, name)) for name in columns)]


def _cell(value: object) -> str:
    if isinstance(value, bool):
        return "assumed" if value else ""
    return "" if value is None else f"{value:.10g}"


def _print_csv(stream_id: str, found: Series, measures: dict[str, bool], *, has_zone: bool) -> None:
    """Print the columns that the HTTP route has."""
    wanted = {
        **measures,
        "roll_up_us": found.roll_up_us,
        "lost": found.lost,
        "reset": any(each.reset for each in found.points),
        "local_time": has_zone,
    }
    added = [name for name in wanted if wanted[name]]
    table = CsvWriter(
        ("stream_id", "time", "min", "max", "mean", "last", "count", "sampled", *added), bom=False
    )
    for each in found.points:
        is_rolled_up = found.rolled_up_until is not None and each.time < found.rolled_up_until
        extra = {
            "increase": each.increase,
            "time_mean": each.time_mean,
            "roll_up_us": found.roll_up_us if is_rolled_up else None,
            "lost": found.lost,
            "reset": each.reset,
            "local_time": wall_clock(each.time),
        }
        values = (each.min, each.max, each.mean, each.last, each.count, False)
        table.add((stream_id, timestamp(each.epoch_us), *values, *map(extra.get, added)))
    print_verbatim(table.take())


def _remarks(found: Series, field: str) -> Iterator[str]:
    if not (found.points or found.ignored):
        others = f"; there are numbers in {', '.join(found.numeric_fields)}" if found.numeric_fields else ""
        yield f"no event of that time has a number in {field}{others}"
    if found.rolled_up_until is not None and found.roll_up_us is not None:
        yield (
            f"until {found.rolled_up_until:%Y-%m-%d %H:%M}, the values come from roll-ups of "
            f"{format_duration(found.roll_up_us, 'us')}, which do not fit into these intervals"
        )
    if resets := sum(bool(each.reset) for each in found.points):
        yield (
            f"the counter fell in {resets:,} of the intervals, and is assumed to have begun again at 0. If it only "
            "sent false zeros, the increase after them is too high: see `shoal manual reference/series`"
        )
    if found.ignored:
        yield f"{found.ignored:,} of the readings are left out, because they have failed or an override takes them out"
    if found.lost:
        yield f"warning: {found.lost:,} events that damage has destroyed could have had values"
