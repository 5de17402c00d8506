"""Measures the space that roll-ups take, and the time and memory that a series of many years of them needs."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any, Final

import aiohttp

import shoal
from shoal.store.api import Store
from shoal.types import ANY_VERSION, NewEvent
from shoal_host.bench.harness.bench import Bench
from shoal_host.bench.harness.processes import call, shoald
from shoal_host.bench.harness.rows import Row, check_count, compared, measured, timed
from shoal_host.bench.scenarios.footprint import resident_bytes

_HOUR_MS: Final = 3_600_000
_HOUR_US: Final = _HOUR_MS * 1_000
_START_US: Final = 16_071 * 24 * _HOUR_US
"""2014-01-01, at midnight UTC."""
_STREAMS: Final = 50
_HOURS_A_STEP: Final = 7
_AN_HOUR: Final = 5
"""The readings in each hour of a stream whose size is measured. More would only add a few bits to each sum."""
_AN_HOUR_OF_YEARS: Final = 2
"""The readings in each hour of the streams that `fill_years` writes."""
_BATCH_HOURS: Final = 480
_REPEATS: Final = 5
_FIELDS: Final = {"celsius": (-10, 35), "humidity": (20, 90), "pressure": (950, 1_050), "co2": (400, 2_000)}


async def size(bench: Bench) -> list[Row]:
    """Measure the bytes at rest for one rolled-up hour of a stream with four fields."""
    days = max(1, bench.sizes.small_events // (_STREAMS * 24 * _AN_HOUR))
    what = "bytes at rest for a rolled-up hour of four random doubles"
    return [
        measured("roll-up-size", what, "bytes", [await bench.run_job(float, bytes_an_hour, days)], days=days)
    ]


async def bytes_an_hour(directory: str, days: int) -> float:
    """Roll up streams in turn, a few hours at a time, and count the pages that this takes. Runs in a child process."""
    random, hours = Random(0), days * 24  # noqa: S311 - test data
    async with shoal.open(data_dir=directory) as store:
        await _keep_roll_ups(store)
        for first in range(0, hours, _HOURS_A_STEP):
            for number in range(_STREAMS):
                step = range(first, min(hours, first + _HOURS_A_STEP))
                await _roll_up(store, f"air-{number}", _readings(random, step, _AN_HOUR))
    return table_bytes(Path(directory))["roll_up"] / (_STREAMS * hours)


def table_bytes(data_dir: Path) -> dict[str, int]:
    """Return the size of the pages of each table of the store `main`, with those of its indexes."""
    sql = "SELECT tbl_name, sum(pgsize) FROM dbstat JOIN sqlite_schema USING (name) GROUP BY tbl_name"
    return dict(selected(data_dir, sql))


def selected(data_dir: Path, sql: str) -> list[Any]:
    """Return the rows of a query on the file of the store `main`."""
    import apsw

    [path] = map(str, data_dir.rglob("main-*.db"))
    with closing(apsw.Connection(path, apsw.SQLITE_OPEN_READONLY)) as connection:
        return connection.execute(sql).fetchall()


async def years(bench: Bench) -> list[Row]:
    """Compare a daily series of ten years of hourly roll-ups with that of one year, in a newly started `shoald`."""
    days = bench.sizes.year_days
    with bench.scratch("roll-up-years") as directory:
        await call(type(None), fill_years, str(directory / "data"), days)
        async with shoald(directory / "data") as node, aiohttp.ClientSession(node.url) as session:
            start_mb = _restart_peak(node.pid) / 1e6
            first_ms = await _mean_ms(session, days, 1)
            short_mb = resident_bytes(node.pid, "VmHWM") / 1e6
            # Ten short series take as long as the long one, so other processes disturb both alike.
            pairs = [
                (await _mean_ms(session, 10 * days, 1), await _mean_ms(session, days, 10))
                for _ in range(_REPEATS)
            ]
            long_mb = resident_bytes(node.pid, "VmHWM") / 1e6
    what = f"a series of {10 * days:,} days of hourly roll-ups"
    against = f"{days:,} days"
    return [
        compared("roll-up-series", what, "ms", pairs, against, first_ms=first_ms),
        compared(
            "roll-up-memory",
            "peak RSS of shoald during that series",
            "MB",
            [(long_mb, short_mb)],
            against,
            start_peak_mb=start_mb,
        ),
    ]


def _restart_peak(pid: int) -> int:
    """Return a process's peak RSS and reset it (see proc(5)). The start has a peak of its own, from the journal."""
    peak = resident_bytes(pid, "VmHWM")
    Path(f"/proc/{pid}/clear_refs").write_text("5", encoding="ascii")
    return peak


async def fill_years(data_dir: str, year_days: int) -> None:
    """Roll up one year of one stream, and ten of another. Runs in a child process."""
    random = Random(0)  # noqa: S311 - test data
    async with shoal.open(data_dir=data_dir) as store:
        await _keep_roll_ups(store)
        for days in (year_days, 10 * year_days):
            for first in range(0, days * 24, _BATCH_HOURS):
                step = range(first, min(days * 24, first + _BATCH_HOURS))
                await _roll_up(store, f"air-{days}", _readings(random, step, _AN_HOUR_OF_YEARS))


async def _mean_ms(session: aiohttp.ClientSession, days: int, repeats: int) -> float:
    return sum([await timed(_series(session, days)) for _ in range(repeats)]) * 1000 / repeats


async def _series(session: aiohttp.ClientSession, days: int) -> None:
    query = {"stream": f"air-{days}", "field": "celsius", "every": "1d"}
    async with session.get("/v1/series", params=query, raise_for_status=True) as response:
        points = (await response.json())["points"]
    check_count("charted", sum(point["count"] for point in points), days * 24 * _AN_HOUR_OF_YEARS)


async def _keep_roll_ups(store: Store) -> None:
    await store.retention.set("air-*", max_count=10**9, roll_up_ms=_HOUR_MS)


async def _roll_up(store: Store, stream_id: str, events: list[NewEvent]) -> None:
    """Append `events`, and remove all but the last, which a stream always keeps."""
    await store.streams.append(stream_id, ANY_VERSION, events)
    await store.streams.scavenge(stream_id, keep_versions=1, require_snapshot=False)


def _readings(random: Random, hours: range, an_hour: int) -> list[NewEvent]:
    """Return readings with random values and times, which hardly compress."""
    gap_us = _HOUR_US // an_hour
    return [
        NewEvent(
            "measured",
            {name: random.uniform(*bounds) for name, bounds in _FIELDS.items()},
            occurred_at=_START_US + start_us + random.randrange(gap_us),
        )
        for start_us in range(hours.start * _HOUR_US, hours.stop * _HOUR_US, gap_us)
    ]
