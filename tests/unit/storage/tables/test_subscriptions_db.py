"""Tests for how a store's database saves subscriptions.

A subscription's state is written once per SQLite commit. Parked events are written immediately.
"""

from __future__ import annotations

import tempfile
from contextlib import suppress
from pathlib import Path

import apsw
import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.errors import DatabaseCorrupt
from shoal.model.machine.commands import Parked
from shoal.model.machine.head import Head
from shoal.model.machine.machine import StoreState, StreamDeleted
from shoal.model.machine.subscriptions import SubscriptionDeleted
from shoal.storage.queries import queries
from shoal.storage.tables.database import open_connection
from shoal.storage.tables.hash_chain import row_digest
from shoal.storage.tables.schema import STORE_MIGRATIONS, migrate
from shoal.storage.tables.subscriptions_db import SUBSCRIPTION_COLUMNS, SubscriptionsDb, stored
from shoal.storage.tables.verify_store import Verification
from shoal.storage.verify import verify_file
from shoal.types import SubscriptionOptions
from tests.support.fixtures.nodes import row_counts
from tests.support.fixtures.subscription_changes import (
    appended,
    changed,
    drained,
    parked,
    problems,
    store_at,
    subscription,
    verified,
)

STATE = StoreState(20, 1_000)


@pytest.fixture
def store(tmp_path):
    """A store with events 1 to 10 in stream s, events 11 to 20 in stream t, and subscriptions a and b."""
    made = store_at(tmp_path / "main-1.db")
    made.apply([appended("s", 1, 10), appended("t", 11, 10), changed("a"), changed("b")], STATE)
    yield made
    with suppress(apsw.ConnectionClosedError):  # Some tests have already closed the store.
        made.close()


def rows(store, name="a"):
    return queries.parked_rows(store.connection, name, 0, 100, 1 << 20)[0]


def positions(store, name="a"):
    return [row[2] for row, *_ in rows(store, name)]


def counted(store):
    """Returns the cached counts of parked events, after checking them against the table."""
    assert store.parked_counts == row_counts(
        store.connection.execute("SELECT subscription, replaying FROM parked")
    )
    return {name: sum(counts) for name, counts in store.parked_counts.items()}


def test_a_subscription_is_stored_completely_in_readable_columns(store, tmp_path):
    options = SubscriptionOptions(max_retries=3, retention_hold_max_ms=77)
    state = subscription("w", 4, settled=(6, 9), attempts=((5, 2),), options=options, start_from=4)
    store.apply([changed("w", state)], STATE)
    store.commit(5, 1)
    row = store.connection.execute(
        "SELECT life, type, selector, start_from, json_extract(options, '$.max_retries'), checkpoint "
        "FROM subscription WHERE name = 'w'"
    ).fetchone()
    assert row == (7, "all", "{}", 4, 3, 4)
    assert problems(store) == []
    store.close()
    again = store_at(tmp_path / "main-1.db")
    assert again.subscription("w") == state
    assert again.subscriptions() == {"a": subscription("a"), "b": subscription("b"), "w": state}
    again.close()


def test_a_busy_subscription_is_written_once_per_commit(store):
    store.commit(1, 1)
    before = store.db.connection.total_changes()
    for checkpoint in range(1, 20):
        store.apply([changed("a", subscription("a", checkpoint))], STATE)
    assert store.db.connection.total_changes() == before
    assert store.subscription("a").checkpoint == store.subscriptions()["a"].checkpoint == 19
    store.flush()
    assert store.db.connection.total_changes() == before + 1
    kept = "SELECT checkpoint FROM subscription WHERE name = 'a'"
    assert store.db.connection.execute(kept).fetchone() == (19,)
    store.flush()
    assert store.db.connection.total_changes() == before + 1


def test_a_rollback_restores_states_parked_rows_and_counts(store):
    store.apply([changed("a", park=[parked(3)])], STATE)
    store.commit(1, 1)
    store.apply(
        [
            changed("a", subscription("a", 9), park=[parked(4), parked(12, "t")]),
            SubscriptionDeleted("b"),
            changed("c"),
        ],
        STATE,
    )
    store.flush()
    store.apply([changed("a", subscription("a", 10))], STATE)
    store.rollback()
    assert store.subscriptions() == {"a": subscription("a"), "b": subscription("b")}
    assert counted(store) == {"a": 1}
    store.commit(2, 1)
    assert store.connection.execute("SELECT name, checkpoint FROM subscription").fetchall() == [
        ("a", 0), ("b", 0),
    ]  # fmt: skip
    assert problems(store) == []


def test_parked_events_are_written_at_once_replaced_and_removed(store):
    store.apply([changed("a", park=[parked(3), parked(5), parked(12, "t")])], STATE)
    (direct,) = store.db.connection.execute("SELECT count(*) FROM parked")
    assert direct == (3,)
    store.apply([changed("a", park=[parked(5, reason="again", attempts=9)], unpark=[12, 13])], STATE)
    assert [(row[2], why, attempts) for row, why, attempts in rows(store)] == [
        (3, "why", 2), (5, "again", 9),
    ]  # fmt: skip
    assert counted(store) == {"a": 2}
    store.apply([changed("b", park=[parked(5)]), changed("a", unpark=[3, 5])], STATE)
    assert counted(store) == {"b": 1}
    store.commit(1, 1)
    assert problems(store) == []


def test_a_change_forgets_unparks_parks_and_replays_in_this_order(store):
    store.apply([changed("a", park=[parked(n) for n in (2, 4, 6, 8)])], STATE)
    store.apply(
        [
            changed(
                "a", forget_after=4, unpark=[2, 7], park=[parked(7), parked(9), parked(7)], replay=[9, 4, 8]
            )
        ],
        STATE,
    )
    assert [each.position for each in queries.parked_after(store.connection, "a", 0, 9, None)] == [7]
    assert queries.replaying(store.connection, "a", 0, 9) == [
        parked(4, replaying=True),
        parked(9, replaying=True),
    ]
    assert counted(store) == {"a": 3}
    store.apply([changed("b", park=[parked(1)])], STATE)
    store.apply([changed("b", forget_after=0)], STATE)
    assert counted(store) == {"a": 3}
    store.apply([changed("a", park=[parked(7, replaying=True)], replay=[9, 3])], STATE)
    assert [each.position for each in queries.replaying(store.connection, "a", 0, 9)] == [4, 7, 9]
    store.commit(1, 1)
    assert problems(store) == []


def test_a_deleted_subscription_loses_its_parked_events_and_can_be_recreated(store):
    store.apply([changed("a", park=[parked(3)]), changed("b", park=[parked(3)])], STATE)
    store.commit(1, 1)
    store.apply([changed("a", subscription("a", 9)), SubscriptionDeleted("a")], STATE)
    assert (store.subscription("a"), counted(store)) == (None, {"b": 1})
    assert store.connection.execute("SELECT name FROM subscription").fetchall() == [("b",)]
    store.apply([changed("a", subscription("a", 2, generation=8), park=[parked(4)])], STATE)
    store.commit(2, 1)
    assert store.connection.execute("SELECT life FROM subscription WHERE name='a'").fetchall() == [(8,)]
    assert (positions(store), problems(store)) == ([4], [])


@pytest.mark.parametrize("hard", [False, True])
def test_a_deleted_stream_leaves_nothing_parked_in_any_subscription(store, hard):
    store.apply(
        [changed("a", park=[parked(3), parked(4), parked(12, "t")]), changed("b", park=[parked(3)])], STATE
    )
    store.apply([StreamDeleted("s", Head(9, 10, tombstoned=hard))], STATE)
    assert (counted(store), positions(store)) == ({"a": 1}, [12])
    # A command to park events may arrive after their stream was deleted. Only event 13 can be parked here: 5 is
    # deleted, 14 is given with the wrong stream, and 99 does not exist.
    store.apply([changed("b", park=[parked(5), parked(13, "t"), parked(14), parked(99)])], STATE)
    assert (counted(store), positions(store, "b")) == ({"a": 1, "b": 1}, [13])
    store.commit(1, 1)
    assert problems(store) == []


def test_counts_are_known_after_a_restart(store, tmp_path):
    store.apply([changed("a", park=[parked(3), parked(4)])], STATE)
    store.commit(1, 1)
    store.close()
    again = store_at(tmp_path / "main-1.db")
    assert counted(again) == {"a": 2}
    again.close()


@pytest.mark.parametrize(
    "change",
    [
        "checkpoint = 5", "settled = x'91'", "attempts = zeroblob(3)", "options = '{'", "selector = x'00'",
        "name = CAST(x'61ff' AS TEXT)", "options = 7", "digest = x''",
    ],
)  # fmt: skip
@pytest.mark.parametrize("valid_digest", [False, True])
def test_a_modified_subscription_is_detected_as_corruption(store, tmp_path, change, valid_digest):
    """A row that cannot be decoded is refused even if its digest is correct."""
    store.commit(1, 1)
    store.db.connection.execute(f"UPDATE subscription SET {change} WHERE name = 'a'")
    if valid_digest and not change.startswith(("digest", "checkpoint", "name")):
        redigest(store.db.connection)
    store.close()
    with pytest.raises(DatabaseCorrupt, match=r"subscription .*is not what was stored"):
        store_at(tmp_path / "main-1.db")


def redigest(connection):
    row = connection.execute(f"SELECT {SUBSCRIPTION_COLUMNS} FROM subscription WHERE name = 'a'").fetchone()
    connection.execute("UPDATE subscription SET digest = ? WHERE name = 'a'", (row_digest(row),))


# --- queries


@pytest.fixture
def full(store):
    """Subscription `a` has parked the even positions from 2 to 20, and is replaying 4, 8, 12, 16 and 20."""
    even = [parked(n, "s" if n <= 10 else "t") for n in range(2, 21, 2)]
    store.apply([changed("a", park=even, replay=[4, 8, 12, 16, 20]), changed("b", park=[parked(3)])], STATE)
    return store.connection


def test_parked_rows_come_in_order_by_count_and_by_bytes(full):
    def found(after, count, max_bytes=1 << 20):
        rows, more = queries.parked_rows(full, "a", after, count, max_bytes)
        return [row[2] for row, *_ in rows], more

    assert found(0, 3) == ([2, 6, 10], True)
    assert found(6, 3) == ([10, 14, 18], True)
    assert found(14, 3) == ([18], False)
    assert found(18, 3) == ([], False)
    assert found(0, 9, 15) == ([2, 6], True)  # At 9 bytes each, the second event passes the 15-byte limit.
    assert found(0, 9, 0) == ([2], True)
    (second,), _ = queries.parked_rows(full, "a", 2, 1, 99)
    event, *rest = second
    assert (event, rest) == (
        ("s", 5, 6, "s-6", "e", 1_000, b"data", None, None, None, None, 1_000, None),
        ["why", 2],
    )


def test_a_parked_row_is_omitted_if_its_event_cannot_be_read(full, store):
    store.apply([StreamDeleted("t", Head(9, 10))], STATE)
    full.execute("INSERT INTO parked VALUES ('a', 13, 't', '', 1, 0, x'')")
    assert positions(store) == [2, 6, 10]


def test_queries_tell_parked_events_from_replays(full):
    assert [each.position for each in queries.parked_after(full, "a", 2, 3, None)] == [6, 10, 14]
    assert [each.position for each in queries.parked_after(full, "a", 2, 3, "s")] == [6, 10]
    pages = queries.replaying_of_streams(full, "a", {"t": 0, "s": 4, "none": 0}, 2)
    assert [[each.position for each in page] for page in pages] == [[12, 16], [8], []]
    assert queries.places_at(full, [4, 12, 99]) == [(4, "s", 3), (12, "t", 1)]
    assert queries.replaying(full, "a", 4, 2) == [
        Parked(8, "s", "why", 2, True),
        Parked(12, "t", "why", 2, True),
    ]


def test_the_first_parked_event_of_each_stream_is_found_apart_from_the_ignored_ones(full):
    def first(name, streams, ignored):
        found = queries.first_parked_of_streams(full, name, streams, ignored)
        return found and [(each.position, each.replaying) for each in found]

    assert first("a", ["s", "t", "other"], []) == [(2, False), (12, True)]
    assert first("a", ["s"], [2, 6]) == [(4, True)]
    assert first("a", ["s"], [2, 4, 6, 8, 10]) == []
    assert first("none", ["s"], []) is None


def test_events_at_positions_are_those_that_can_be_read_in_order(store):
    store.apply([StreamDeleted("s", Head(9, 10))], STATE)
    found, through = queries.events_at(store.connection, [19, 3, 12, 99], 100)
    assert ([row[2] for row in found], through) == ([12, 19], None)
    assert queries.events_at(store.connection, [], 100) == ([], None)
    (row,), through = queries.events_at(store.connection, [19, 12], 3)
    assert through == 12
    assert row == ("t", 1, 12, "t-12", "e", 1_000, b"data", None, None, None, None, 1_000, None)


# --- any history


numbers = st.lists(st.integers(1, 20), max_size=3)
changes = st.one_of(
    st.builds(
        lambda name, checkpoint, park, unpark, replay, forget: changed(
            name,
            subscription(name, checkpoint),
            park=[parked(n, "s" if n <= 10 else "t", attempts=checkpoint) for n in park],
            unpark=unpark,
            replay=replay,
            forget_after=forget,
        ),
        st.sampled_from("ab"), st.integers(0, 5), numbers, numbers, numbers, st.none() | st.integers(0, 20),
    ),
    st.builds(SubscriptionDeleted, st.sampled_from("ab")),
    st.sampled_from([StreamDeleted("t", Head(9, 5)), StreamDeleted("s", Head(9, 10))]),
    st.sampled_from(["commit", "rollback", "flush"]),
)  # fmt: skip


@pytest.mark.slow
@given(st.lists(changes, max_size=25))
def test_the_tables_match_a_model_of_plain_dicts(history):
    """After any sequence of changes, commits, rollbacks and flushes, the tables match the model."""
    with tempfile.TemporaryDirectory() as directory:
        store = store_at(Path(directory) / "main-1.db")
        store.apply([appended("s", 1, 10), appended("t", 11, 10)], STATE)
        store.commit(1, 1)
        found = drained(store, history)
        assert store.subscriptions() == found.states
        assert counted(store) == {name: len(rows) for name, rows in found.parked.items() if rows}
        for name, wanted in found.parked.items():
            table = store.connection.execute(
                "SELECT position, attempts, replaying FROM parked WHERE subscription = ? ORDER BY 1", (name,)
            )
            assert [*table] == sorted((at, *rest) for at, rest in wanted.items())
        store.commit(2, 1)
        assert problems(store) == []
        store.close()


# --- verification


@pytest.mark.parametrize(
    ("state", "problem"),
    [
        (subscription("w", 21), "its checkpoint is 21, the head says 20"),
        (subscription("w", 5, settled=(6, 21)), "position 21 cannot be settled after 6"),
        (subscription("w", 5, settled=(5, 7)), "position 5 cannot be settled after 5"),
        (subscription("w", 5, settled=(9, 7)), "position 7 cannot be settled after 9"),
        (subscription("w", 20, settled=()), None),
        (subscription("w", 5, settled=(6, 9, 20)), None),
    ],
)
def test_verification_counts_subscriptions_and_reports_impossible_positions(store, state, problem):
    store.apply([changed("w", state)], STATE)
    store.commit(1, 1)
    assert verified(store).subscriptions == 3
    assert problems(store) == ([] if problem is None else [("store main, subscription 'w'", problem)])


@pytest.mark.parametrize(
    ("state", "problem"),
    [("c", "there is no such subscription"), ("a", "there is no such event: the head says 20")],
)
def test_verification_reports_parked_rows_without_a_subscription_or_an_event(store, state, problem):
    store.commit(1, 1)
    fields = (state, 3 if state == "c" else 21, "s", "why", 1, 0)
    store.db.connection.execute("INSERT INTO parked VALUES (?,?,?,?,?,?,?)", stored(fields))
    assert problems(store) == [(f"store main, subscription {state!r}, parked position {fields[1]}", problem)]


COLUMNS = {
    "subscription": {
        "name": ("'c'", "''"), "life": "life + 1", "type": "'stream'", "selector": "'{ }'", "start_from": "'end'",
        "options": "replace(options, '1', '2')", "checkpoint": "checkpoint + 1", "settled": "x'9108'",
        "attempts": "x'90'", "created_us": "0", "advanced_us": "0", "digest": "zeroblob(16)",
    },
    "parked": {
        "subscription": ("'b'", "''"), "position": ("4", "-3"), "stream": "'t'", "reason": "'Why'", "attempts": "0",
        "replaying": "1 - replaying", "digest": "zeroblob(16)",
    },
}  # fmt: skip
CHANGES = [
    (table, column, value)
    for table, columns in COLUMNS.items()
    for column, values in columns.items()
    for value in ([values] if isinstance(values, str) else values)
]


@pytest.mark.parametrize(("table", "column", "value"), CHANGES)
def test_verification_finds_and_locates_a_change_in_every_column(store, table, column, value):
    state = subscription("a", 4, settled=(7,), attempts=((8, 1),))
    store.apply([changed("a", state, park=[parked(3)])], STATE)
    store.commit(1, 1)
    assert {row[1] for row in store.connection.execute(f"PRAGMA table_info({table})")} == set(COLUMNS[table])
    assert problems(store) == []
    name = "name" if table == "subscription" else "subscription"
    store.connection.execute(f"UPDATE {table} SET {column} = {value} WHERE {name} = 'a'")
    now = value.strip("'") if column == name else "a"
    found = problems(store)
    place = f"store main, subscription {now!r}"
    if table == "parked":
        place += f", parked position {value if column == 'position' else 3}"
    assert (place, "it is not what was stored") in found


def test_verification_of_a_file_that_no_node_has_migrated(tmp_path):
    connection = open_connection(tmp_path / "main-1.db", cache_bytes=1 << 20)
    migrate(connection, STORE_MIGRATIONS[:1], "main")
    connection.close()
    found = Verification()
    verify_file(tmp_path / "main-1.db", "main", found)
    assert (found.problems, found.subscriptions) == ([], 0)


def test_a_file_of_the_first_schema_is_migrated_with_all_that_is_in_it(tmp_path, monkeypatch):
    monkeypatch.setattr("shoal.storage.engine.store_db.STORE_MIGRATIONS", STORE_MIGRATIONS[:1])
    monkeypatch.setattr(SubscriptionsDb, "load", lambda self: None)
    old = store_at(tmp_path / "main-1.db")
    old.apply([appended("s", 1, 10)], StoreState(10, 1_000))
    old.commit(4, 1)
    old.close()
    monkeypatch.undo()
    store = store_at(tmp_path / "main-1.db")
    assert (store.db.applied_index, store.state, store.subscriptions()) == (4, StoreState(10, 1_000), {})
    store.apply([changed("a", park=[parked(3)])], StoreState(10, 1_000))
    store.commit(5, 1)
    assert (positions(store), problems(store)) == ([3], [])
    store.close()


# --- plans


def test_every_subscription_query_is_an_index_range(full):
    plans = []

    class Explained:
        pragma = full.pragma

        def execute(self, sql, arguments=()):
            plans.extend(row[3] for row in full.execute(f"EXPLAIN QUERY PLAN {sql}", arguments))
            return full.execute(sql, arguments)

    explained = Explained()
    queries.parked_rows(explained, "a", 3, 9, 99)
    queries.parked_after(explained, "a", 3, 9, None)
    queries.parked_after(explained, "a", 3, 9, "s")
    queries.replaying(explained, "a", 3, 9)
    assert any("parked_replaying" in step for step in plans)
    queries.replaying_of_streams(explained, "a", {"s": 3}, 9)
    queries.places_at(explained, [2, 4])
    queries.first_parked_of_streams(explained, "a", ["s", "t"], [2])
    queries.events_at(explained, [4, 2], 99)
    for step in plans:
        assert "TEMP B-TREE" not in step, step
        assert not step.startswith("SCAN") or " VIRTUAL TABLE" in step, step


def test_the_plan_of_every_write_is_an_index_range(full, store):
    seen = []
    store.db.connection.trace_v2(apsw.SQLITE_TRACE_STMT, lambda event: seen.append(event["sql"]))
    store.apply(
        [
            changed("a", forget_after=18, unpark=[2], park=[parked(6)], replay=[6]),
            StreamDeleted("t", Head(9, 10)),
            SubscriptionDeleted("b"),
        ],
        STATE,
    )
    store.flush()
    store.db.connection.trace_v2(0, None)
    plans = [
        row[3]
        for sql in seen
        if "parked" in sql or "subscription" in sql
        for row in store.db.connection.execute(
            f"EXPLAIN QUERY PLAN {sql}", [1] * (7 if "?7" in sql else sql.count("?"))
        )
    ]
    assert len(plans) > 5
    assert [
        step
        for step in plans
        if step.startswith("SCAN") and "json_each" not in step and "CONSTANT" not in step
    ] == []
