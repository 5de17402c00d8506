"""Tests that frequent SQL queries are compiled only once, and read no more of an index than they need."""

from __future__ import annotations

from contextlib import closing

import apsw
import pytest

from shoal.storage.queries import queries
from shoal.storage.tables.database import open_connection
from shoal.storage.tables.schema import STORE_MIGRATIONS, migrate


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
