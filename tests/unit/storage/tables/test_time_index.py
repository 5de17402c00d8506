"""Tests that queries by time find the right events, and scan only a small part of the store."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import apsw
import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.model.time.event_time import FIRST_US
from shoal.model.time.timestamps import Span
from shoal.storage.queries import queries
from shoal.storage.tables import time_index
from shoal.storage.tables.database import open_connection
from shoal.storage.tables.schema import STORE_MIGRATIONS, migrate
from shoal.storage.tables.time_index import BLOCK, STEP_BLOCKS, add_blocks, candidate_ranges, lacks_blocks
from shoal.store.common.ports import Bounds
from shoal.types import EventFilter

SECOND_US = 1_000_000
EVENTS = 16 * BLOCK + 100


def happened_us(position: int) -> int:
    """The time of the test event at `position`. Events are one second apart, but the clock has two faults.

    It is a year ahead for five minutes, and later it is set back by an hour.
    """
    second = position - (3_600 if position > 9_000 else 0) + (31_536_000 if 4_000 < position <= 4_300 else 0)
    return FIRST_US + second * SECOND_US


def filled(path: Path, schema: int) -> apsw.Connection:
    """Returns a store's database with events of two types that alternate between two streams."""
    connection = open_connection(path, cache_bytes=1 << 20)
    migrate(connection, STORE_MIGRATIONS, path.name, schema)
    connection.execute("BEGIN")
    for name in "ab":
        row = (name, EVENTS // 2 - 1)
        connection.execute("INSERT INTO stream VALUES (NULL, ?, ?, 0, 0, x'', x'')", row)
        connection.execute("INSERT INTO type VALUES (NULL, ?, 1)", (name,))
    sql = (
        "INSERT INTO event (position, stream, version, type, event_id, own_id, epoch_us, reading_us, data, chain) "
        "VALUES (?1, ?1 % 2 + 1, (?1 - 1) / 2, ?1 % 16 = 0, CAST(?1 AS TEXT), 0, 1, ?2, 'x', '')"
    )
    connection.executemany(sql, [(place, happened_us(place)) for place in range(1, EVENTS + 1)])
    connection.execute("UPDATE event SET type = type + 1")
    connection.execute("COMMIT")
    return connection


class Files(NamedTuple):
    """Three databases with the same events: with a full time index, with a partial one, and at feature level 1."""

    known: apsw.Connection
    begun: apsw.Connection
    first: apsw.Connection


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Files]:
    folder = tmp_path_factory.mktemp("blocks")
    found = Files(*(filled(folder / f"{n}.db", schema) for n, schema in enumerate((4, 4, 2))))
    while add_blocks(found.known, EVENTS):
        pass
    assert add_blocks(found.begun, EVENTS)
    yield found
    for each in found:
        each.close()


def pages(read: Any, low: int, high: int, direction: str, limit: int) -> tuple[list[int], int]:
    """Read all pages, and return the positions found and the number of pages."""
    found: list[int] = []
    count = 0
    while low <= high:
        rows, reached = read(Bounds(low, high, direction, limit, 1 << 20))
        found += [row[2] for row in rows]
        count += 1
        low, high = (low, reached - 1) if direction == "backward" else (reached + 1, high)
    return found, count


timestamps = st.integers(-10, EVENTS + 10).map(lambda second: FIRST_US + second * SECOND_US) | st.just(
    happened_us(4_100)
)


@pytest.mark.slow
@given(
    which=st.sampled_from(Files._fields),
    span=st.tuples(timestamps, timestamps).map(lambda both: Span(*sorted(both))),
    within=st.tuples(st.integers(1, EVENTS), st.integers(1, EVENTS)).map(sorted),
    direction=st.sampled_from(["forward", "backward"]),
    limit=st.sampled_from([100, 700, 10_000]),
    types=st.sampled_from([(), ("b",)]),
)
def test_a_read_by_time_finds_exactly_the_events_in_the_range(
    files, which, span, within, direction, limit, types
):
    low, high = within
    wanted = [
        position
        for position in range(low, high + 1)
        if span.has(happened_us(position)) and (not types or position % 16 == 0)
    ]
    if direction == "backward":
        wanted.reverse()
    connection = getattr(files, which)
    selection = EventFilter(types=types, since=span.since_us, until=span.until_us)
    found, _ = pages(
        lambda bounds: queries.event_rows(connection, selection, bounds), low, high, direction, limit
    )
    assert found == wanted


@pytest.mark.slow
@given(
    which=st.sampled_from(Files._fields),
    span=st.tuples(timestamps, timestamps).map(lambda both: Span(*sorted(both))),
    within=st.tuples(st.integers(0, EVENTS // 2), st.integers(0, EVENTS // 2)).map(sorted),
    direction=st.sampled_from(["forward", "backward"]),
    limit=st.sampled_from([100, 10_000]),
)
def test_a_stream_read_by_time_finds_exactly_the_events_in_the_range(
    files, which, span, within, direction, limit
):
    low, high = within
    wanted = [
        version
        for version in range(low, min(high + 1, EVENTS // 2))
        if span.has(happened_us(2 * version + 1))
    ]
    if direction == "backward":
        wanted.reverse()
    found: list[int] = []
    at = high if direction == "backward" else low
    while at is not None:
        first, last = (low, at) if direction == "backward" else (at, high)
        rows, at = queries.stream_rows_within(
            getattr(files, which), "b", first, last, Bounds(0, EVENTS, direction, limit, 1 << 20), span
        )
        found += [row[1] for row in rows]
    assert found == wanted


def test_pages_end_even_if_versions_beyond_the_head_are_asked_for(files):
    beyond, bounds = EVENTS // 2, Bounds(0, EVENTS, "forward", 100, 1 << 20)
    assert queries.stream_rows_within(files.known, "b", beyond, beyond, bounds, Span(0, 1)) == ([], None)


@pytest.mark.parametrize("backward", [False, True])
def test_only_blocks_that_may_overlap_the_time_range_are_scanned(files, backward):
    hour = Span(happened_us(7_000), happened_us(7_600))
    scanned = list(candidate_ranges(files.known, hour, 1, EVENTS, backward=backward))
    blocks = {place // BLOCK for low, high, _ in scanned for place in range(low, high + 1)}
    # The index groups events into blocks by position. Blocks 6, 7 and 10 contain the queried hour, because the clock
    # was set back. Blocks 3, 4 and 8 are scanned because they contain clock jumps, and block 16 because it is not full.
    assert blocks == {6, 7, 10} | {3, 4, 8} | {16}
    assert scanned == sorted(scanned, reverse=backward)


def test_adjacent_blocks_entirely_within_the_time_range_are_merged(files):
    span = Span(happened_us(1), happened_us(9_000))
    whole = [
        candidate
        for candidate in candidate_ranges(files.known, span, 1, EVENTS, backward=False)
        if candidate.whole
    ]
    assert [(low // BLOCK, high // BLOCK) for low, high, _ in whole] == [(0, 2), (5, 11)]


def test_a_page_scans_a_limited_number_of_unindexed_events(files, monkeypatch):
    monkeypatch.setattr(time_index, "SCAN_POSITIONS", 1_000)
    selection = EventFilter(until=FIRST_US)
    found, count = pages(lambda at: queries.event_rows(files.first, selection, at), 1, EVENTS, "forward", 10)
    assert (found, count) == ([], -(-EVENTS // 1_000))
    found, count = pages(lambda at: queries.event_rows(files.known, selection, at), 1, EVENTS, "forward", 10)
    assert (found, count) == ([], 1)


def test_older_blocks_are_indexed_in_steps_and_new_ones_when_they_are_full(tmp_path):
    connection = filled(tmp_path / "s.db", 4)
    assert lacks_blocks(connection, EVENTS)
    known = "SELECT min(block), max(block), count(*) FROM clock_block"
    steps = []
    while add_blocks(connection, EVENTS):
        steps += connection.execute(known).fetchall()
    assert steps == [(16 - STEP_BLOCKS, 15, STEP_BLOCKS)]
    assert not lacks_blocks(connection, EVENTS)
    for position, last in ((17 * BLOCK - 2, 15), (17 * BLOCK - 1, 16), (19 * BLOCK, 18)):
        add_blocks(connection, position)
        assert connection.execute(known).fetchall() == [(0, last, last + 1)]
    connection.close()
