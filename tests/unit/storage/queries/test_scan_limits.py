"""Tests that queries for time series and for related events read a limited number of rows.

If a series is based on a sample of the events, the sample must cover the whole time range.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from shoal import ANY_VERSION, NewEvent
from shoal.errors import Timeout
from shoal.model.series.series import Fields, Series, SeriesQuery, spread
from shoal.model.time.event_time import FIRST_US
from shoal.storage.queries import queries, related
from shoal.storage.series import series as series_db
from shoal.storage.series import series_candidates
from shoal.storage.tables.schema import SCHEMAS, STORE_MIGRATIONS, migrate
from shoal.storage.tables.time_index import add_blocks, has_times
from shoal.store.common.ports import Bounds, Relation, ScanView, Scope
from shoal.store.series.scans import CONCURRENT_SCANS
from tests.support.fixtures.nodes import commit, opened, small

EVENTS = 12_000
SLOW = 1_000
"""The first `SLOW` events are 1 ms apart. The remaining events are 1 microsecond apart."""
VIEW = ScanView(Scope(), EVENTS, {}, [])
ALL = SeriesQuery("reading", None, Fields(("n",)), None, None, 50)


def time_of(position: int) -> int:
    return FIRST_US + min(position, SLOW) * 999 + position


@pytest.fixture(scope="module", params=SCHEMAS, ids="level {}".format)
def file(request: pytest.FixtureRequest) -> Iterator[apsw.Connection]:
    """A database whose events cycle through three streams.

    Every hundredth event has the type `summary`. The field `n` of each event is its position.
    """
    with closing(apsw.Connection(":memory:")) as connection:
        migrate(connection, STORE_MIGRATIONS, "main", SCHEMAS[request.param].store)
        streams = [(name, EVENTS // 3 - 1) for name in ("a", "b", "$c")]
        connection.executemany("INSERT INTO stream VALUES (NULL, ?, ?, 0, 0, x'', x'')", streams)
        connection.execute("INSERT INTO type VALUES (1, 'reading', 1), (2, 'summary', 1)")
        connection.executemany(
            "INSERT INTO event (position, stream, version, type, event_id, own_id, epoch_us, data, metadata, chain) "
            "VALUES (?1, (?1 - 1) % 3 + 1, (?1 - 1) / 3, 1 + (?1 % 100 = 0), hex(?1), 0, ?2, ?3, ?4, '')",
            (
                (at, time_of(at), b'{"n":%5d}' % at, b'{"id":"%03d"}' % (at % 1000))
                for at in range(1, EVENTS + 1)
            ),
        )
        while add_blocks(connection, EVENTS):
            pass
        yield connection


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"EXACT_ROWS": 2_500, "SURVEY_ROWS": 100, "SAMPLE_ROWS": 400}.items():
        monkeypatch.setattr(series_candidates, name, value)


def counted(series: Series) -> int:
    return sum(point.events for point in series.points.values())


def last(series: Series) -> float:
    return series.points[max(series.points)].last.number


@pytest.mark.sampled
@pytest.mark.parametrize(("stream", "count"), [(None, 80), ("a", 40)])
def test_rare_events_among_many_are_all_counted(file, stream, count):
    found = queries.series(file, VIEW, ALL._replace(event_type="summary", stream_id=stream))
    assert (found.sampled, counted(found)) == (False, count)


@pytest.mark.parametrize(("stream", "newest"), [(None, EVENTS - 1), ("a", EVENTS - 2)])
def test_a_sample_covers_the_whole_time_despite_a_burst_and_has_the_newest_event(file, stream, newest):
    found = queries.series(file, VIEW, ALL._replace(stream_id=stream))
    assert (found.sampled, len(found.points), min(found.points), last(found)) == (
        True,
        50,
        time_of(1),
        newest,
    )
    assert counted(found) <= 600


def test_a_sample_ends_with_the_newest_visible_event_in_its_time_range(file):
    found = queries.series(file, VIEW._replace(scope=Scope(("a",))), ALL._replace(until_us=time_of(11_013)))
    assert (found.sampled, last(found)) == (True, 11_011)


def test_a_short_time_range_is_exact_with_clock_blocks_and_sampled_without_them(file):
    found = queries.series(file, VIEW, ALL._replace(since_us=time_of(5_002), until_us=time_of(5_061)))
    assert (found.sampled, counted(found)) == (not has_times(file), 40)


def test_no_positions_are_lost_when_there_are_too_many_ranges(file, monkeypatch):
    monkeypatch.setattr(series_candidates, "MAX_RANGES", 0)
    assert counted(queries.series(file, VIEW, ALL._replace(event_type="summary"))) == 80


def test_few_events_are_sampled_if_they_are_large(file, monkeypatch):
    monkeypatch.setattr(series_candidates, "EXACT_BYTES", 1_000)
    monkeypatch.setattr(series_candidates, "SAMPLE_BYTES", 230)  # ten events
    found = queries.series(file, VIEW, ALL._replace(event_type="summary"))
    assert (found.sampled, last(found)) == (True, 11_900)
    assert 5 <= counted(found) <= 21


def test_rows_that_were_committed_during_a_scan_are_left_to_the_tail(file):
    view = VIEW._replace(base=5_000)
    assert last(queries.series(file, view, ALL)) == 4_999
    rows, _ = queries.related_rows(
        file, view, Relation("id", "001"), Bounds(1, EVENTS, "backward", 1, 1 << 20)
    )
    assert rows[0][2] == 4_001


@pytest.mark.parametrize("deletion", ["tombstoned = 1", "visible_from = version + 1"])
def test_deleted_rows_that_are_still_in_the_file_are_not_counted(file, deletion):
    with closing(apsw.Connection(":memory:")) as copy:
        copy.deserialize("main", file.serialize("main"))
        copy.execute(f"UPDATE stream SET {deletion} WHERE name = 'a'")
        assert counted(queries.series(copy, VIEW, ALL._replace(event_type="summary"))) == 40


def test_a_sample_includes_every_device_of_several_that_append_in_turn():
    assert {key % 3 for key in spread([range(3_000)], [1], 100)} == {0, 1, 2}


@pytest.mark.parametrize(
    ("direction", "scan_bytes", "positions", "reached"),
    [
        ("forward", 1 << 20, [1, 1_001], 3_000),
        ("backward", 1 << 20, [10_001, 9_001], 9_001),
        ("forward", 20_000, [1], 750),
        ("forward", 1, [1], 1),
    ],
)
def test_a_page_of_related_events_ends_at_its_limit(
    file, monkeypatch, direction, scan_bytes, positions, reached
):
    monkeypatch.setattr(related, "SCAN_POSITIONS", 3_000)
    monkeypatch.setattr(related, "SCAN_BYTES", scan_bytes)
    rows, end = queries.related_rows(
        file, VIEW, Relation("id", "001"), Bounds(1, EVENTS, direction, 9, 1 << 20)
    )
    assert ([row[2] for row in rows], end) == (positions, reached)


async def test_many_charts_at_once_take_few_readers(tmp_path: Path, monkeypatch):
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.descriptions.index()  # Only the first chart reads the overrides.
        reader = store._context.reader
        jobs, run = [], reader._await
        monkeypatch.setattr(reader, "_await", lambda worker, job: jobs.append(job) or run(worker, job))
        charts = asyncio.gather(*(store.scans.series(ALL, Scope()) for _ in range(6)))
        await asyncio.sleep(0)
        assert len(jobs) == CONCURRENT_SCANS
        await charts
        assert len(jobs) == 6


async def test_a_node_that_is_too_slow_for_all_events_responds_with_a_sample(tmp_path, monkeypatch):
    def too_slow_for_all(*arguments) -> Series:
        found = series_db.series(*arguments)
        if not found.sampled:
            raise Timeout("the read took longer than the store's timeout")
        return found

    monkeypatch.setattr(queries, "series", too_slow_for_all)
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        await store.streams.append("a", ANY_VERSION, [NewEvent("reading", {"n": n}) for n in range(1_000)])
        await commit(node)
        assert last(await store.scans.series(ALL, Scope())) == 999
