"""Tests that frequent SQL queries are compiled only once, and read no more of an index than they need."""

from __future__ import annotations

from collections import Counter
from contextlib import closing

import apsw
import pytest

from shoal.model.reads.query import scoped
from shoal.storage.queries import queries
from shoal.storage.tables.database import open_connection
from shoal.storage.tables.schema import STORE_MIGRATIONS, migrate
from shoal.store.common.ports import Bounds
from shoal.types import EventFilter, Query, QueryItem, RetentionPolicy


@pytest.fixture
def file(tmp_path):
    with closing(open_connection(tmp_path / "main.db", cache_bytes=0)) as connection:
        migrate(connection, STORE_MIGRATIONS, "main")
        with connection:
            names = [(f"cow-{number:03}",) for number in range(1_000)]
            connection.executemany("INSERT INTO stream VALUES (NULL, ?, 0, 0, 0, x'', x'')", names)
        yield connection


def test_a_lookup_is_not_compiled_again_for_other_ids(file):
    compiled = []
    file.authorizer = lambda action, *_: compiled.append(action) or apsw.SQLITE_OK
    queries.stored_ids(file, "cow-001", ["a", "b", "c"])
    assert apsw.SQLITE_SELECT in compiled
    compiled.clear()
    queries.stored_ids(file, "cow-002", ["d", "e", "f", "g"])
    assert apsw.SQLITE_SELECT not in compiled


@pytest.mark.parametrize(
    ("prefix", "pattern", "after", "found"),
    [
        ("cow-50", None, None, 10),
        ("", "cow-50?", None, 10),
        ("cow", None, "cow-994", 5),
        ("c", "hen*", None, 0),
    ],
)
def test_a_listing_reads_only_names_that_can_match(file, prefix, pattern, after, found):
    steps = []
    file.set_progress_handler(lambda: steps.append(1) or False, 1)
    assert len(queries.streams(file, prefix, pattern, after, 100, system=False)) == found
    assert len(steps) < 500


def fill(file, positions, stream_of=lambda at: at % 1_000):
    """Store events of 60 types and 60 tags in turn."""
    versions = Counter()
    with file:
        for table in ("type", "tag"):
            file.executemany(
                f"INSERT INTO {table} VALUES (?, ?, ?)",
                [(n + 1, f"n{n}", len(positions) // 60) for n in range(60)],
            )
        for at, position in enumerate(positions):
            stream = stream_of(at) + 1
            file.execute(
                "INSERT INTO event VALUES (?,?,?,?,?,0,1,NULL,x'31',NULL,NULL,NULL,NULL,x'',NULL)",
                (position, stream, versions[stream], at % 60 + 1, position.to_bytes(16, "big")),
            )
            file.execute("INSERT INTO tagged VALUES (?, ?)", (at % 60 + 1, position))
            versions[stream] += 1
        file.executemany(
            "UPDATE stream SET version = ? WHERE id = ?", [(n - 1, at) for at, n in versions.items()]
        )


def read_all(file, selection, last, direction="forward"):
    """Return the positions, the number of pages, and the steps of SQLite's machine in hundreds."""
    steps = []
    file.set_progress_handler(lambda: steps.append(1) or False, 100)
    found = []
    pages = 0
    low, high = 1, last
    while low <= high:
        rows, reached = queries.event_rows(file, selection, Bounds(low, high, direction, 100, 1 << 20))
        found += [row[2] for row in rows]
        pages += 1
        low, high = (reached + 1, high) if direction == "forward" else (low, reached - 1)
        assert pages < 200
    return found, pages, len(steps)


NAMES = tuple(f"n{n}" for n in range(60))


@pytest.mark.parametrize("direction", ["forward", "backward"])
@pytest.mark.parametrize(
    "selection",
    [
        EventFilter(types=NAMES),
        EventFilter(tags=NAMES),
        EventFilter(stream_pattern="cow-*"),
        scoped(EventFilter(), ("hen-*", "cow-*")),
        EventFilter(query=Query((QueryItem(NAMES), *(QueryItem((), NAMES[n : n + 2]) for n in range(59))))),
    ],
    ids=["types", "tags", "pattern", "token", "items that never match"],
)
def test_a_filter_that_selects_everything_costs_little_more_than_none(file, selection, direction):
    fill(file, range(1, 3_001))
    *expected, plain = read_all(file, EventFilter(), 3_000, direction)
    *found, filtered = read_all(file, selection, 3_000, direction)
    assert found == expected
    assert filtered < (7 if selection.query else 4) * plain


@pytest.mark.parametrize("direction", ["forward", "backward"])
@pytest.mark.parametrize(
    "positions",
    [[*range(1, 1_201), *range(10**12, 10**12 + 1_200)], range(1, 2_400 * 10**6, 10**6)],
    ids=["one gap", "a gap after each event"],
)
@pytest.mark.parametrize(
    "selection",
    [EventFilter(stream_pattern="cow-*"), scoped(EventFilter(types=NAMES), ("cow-*",))],
    ids=["pattern", "token"],
)
def test_positions_without_events_cost_no_pages(file, selection, positions, direction):
    fill(file, positions, lambda _: 0)
    found, pages, _ = read_all(file, selection, positions[-1], direction)
    assert sorted(found) == [*positions]
    assert pages <= len(positions) // 100 + 2


def test_the_end_of_a_page_does_not_show_where_another_stream_has_an_event(file, monkeypatch):
    monkeypatch.setattr("shoal.storage.queries.events.SCAN_ROWS", 50)
    monkeypatch.setattr("shoal.storage.queries.places.LISTED_EVENTS", 0)
    positions = [1, *range(1_000_007, 1_000_207), 2_000_000]
    fill(file, positions, lambda at: int(0 < at < 201))
    bounds = Bounds(2, 2_000_000, "forward", 100, 1 << 20)
    assert queries.event_rows(file, scoped(EventFilter(), ("cow-000",)), bounds) == ([], 1_000_101)


def test_the_last_events_of_streams_are_examined_in_the_order_of_the_file(file):
    """In the order of random names, each stream would cost pages of its own."""
    fill(file, range(1, 1_001))
    with file:
        file.execute("UPDATE stream SET name = 'order-' || (id * 7919 % 1000)")
    oldest = [f"order-{number * 7919 % 1000}" for number in range(1, 101)]
    assert queries.last_beyond(file, RetentionPolicy("p", "order-*", max_age_ms=1), 10, 100) == oldest
