"""Tests that a store's database writes and rolls back events together with their tags, counts and hashes."""

from __future__ import annotations

import pytest
from msgspec import structs

from shoal.errors import DatabaseCorrupt
from shoal.model.machine.commands import SaveSnapshot
from shoal.model.machine.deleted_ids import KNOWN_US, Deletion
from shoal.model.machine.head import Head
from shoal.model.machine.machine import (
    RowsAppended,
    SnapshotSaved,
    SnapshotsDeleted,
    StoreState,
    StreamDeleted,
)
from shoal.model.time.event_time import FIRST_US, LAST_US, happened_us
from shoal.storage.engine.sql_view import fetch_one
from shoal.storage.engine.store_db import StoreDb
from shoal.storage.queries import queries
from shoal.storage.queries.event_ids import IDS_AT_ONCE
from shoal.storage.tables.verify_store import StoreVerifier, Verification
from shoal.store.common.ports import Bounds, Need


def appended(
    stream: str,
    first: int,
    position: int,
    count: int,
    tags: bytes | None = b'["t","u","t"]',
    kind: str = "e",
    reading_us: int = 900,
):
    rows = [
        (
            stream,
            first + n,
            position + n,
            f"{stream}-{first + n}",
            kind,
            1_000,
            b"data",
            None,
            None,
            None,
            tags,
            1_000,
            None,
        )
        for n in range(count)
    ]
    return RowsAppended(rows, [False] * count, [(stream, Head(first + count - 1))], reading_us)


@pytest.fixture
def store(tmp_path):
    made = StoreDb(tmp_path / "main-1.db", cache_bytes=1 << 20)
    yield made
    made.close()


def problems(store) -> list[str]:
    found = Verification()
    StoreVerifier(store.db.connection, "store main", found, lambda: None).verify(structure=True)
    return [problem.what for problem in found.problems]


def counts(store) -> dict[str, int]:
    return dict(
        store.connection.execute("SELECT name, events FROM type UNION ALL SELECT name, events FROM tag")
    )


@pytest.mark.parametrize("count", [1, 31, 32, 33, 256, 600])
def test_batches_of_every_size_are_stored_completely(store, count):
    store.apply([appended("s", 0, 1, count)], StoreState(count, 1_000))
    store.commit(5, 1)
    assert queries.head(store.connection, "s") == Head(count - 1)
    assert counts(store) == {"e": count, "t": count, "u": count}
    assert problems(store) == []
    assert (store.db.applied_index, store.state) == (5, StoreState(count, 1_000))


def test_adjacent_appends_are_merged_and_keep_their_order(store):
    changes = [
        appended("a", 0, 1, 2), appended("b", 0, 3, 1), appended("a", 2, 4, 1),
        StreamDeleted("a", Head(2, 3)),
        appended("a", 3, 5, 2),
    ]  # fmt: skip
    changes[4].heads[0] = ("a", Head(4, 3))
    store.apply(changes, StoreState(6, 1_000))
    store.commit(1, 1)
    assert queries.head(store.connection, "a") == Head(4, 3)
    assert problems(store) == []


def test_batched_appends_of_several_entries_keep_their_own_clock_readings(store):
    changes = [
        appended("a", 0, 1, 2),
        appended("a", 2, 3, 1, reading_us=1_000),
        appended("b", 0, 4, 1, reading_us=77),
    ]
    store.apply(changes, StoreState(4, 1_000))
    store.commit(3, 1)
    readings = store.connection.execute("SELECT reading_us FROM event ORDER BY position").fetchall()
    # `reading_us` is stored as NULL if it equals `epoch_us`.
    assert readings == [(900,), (900,), (None,), (77,)]
    assert problems(store) == []


def test_an_event_happened_at_its_clock_reading_unless_that_is_implausible(store):
    readings = (0, FIRST_US - 1, FIRST_US, LAST_US, LAST_US + 1)
    for n, reading_us in enumerate(readings):
        store.apply([appended("a", n, n + 1, 1, reading_us=reading_us)], StoreState(n + 1, 1_000))
    rows = queries.stream_rows(store.connection, "a", 0, 9, Bounds(1, 9, "forward", 9, 1_000))
    assert [row[11] for row in rows] == [1_000, 1_000, FIRST_US, LAST_US, 1_000]
    assert [happened_us(reading_us, 1_000) for reading_us in readings] == [row[11] for row in rows]
    assert store.last_event_us == 1_000


def test_a_buffered_head_is_flushed_before_a_read_on_the_same_connection(store):
    store.apply([appended("s", 0, 1, 3)], StoreState(3, 1_000))
    assert queries.head(store.connection, "s") == Head(2)
    store.apply([appended("s", 3, 4, 3)], StoreState(6, 1_000))
    assert queries.head(store.connection, "s") == Head(5)


def test_a_rollback_restores_rows_names_counts_and_the_applied_index(store):
    store.apply([appended("s", 0, 1, 3)], StoreState(3, 1_000))
    store.commit(7, 1)
    store.apply([appended("s", 3, 4, 3), appended("new", 0, 7, 1, b'["w"]', "f")], StoreState(7, 1_001))
    store.flush()
    store.db.applied_index = 99  # As if a COMMIT had failed after setting the applied index.
    store.rollback()
    assert store.db.applied_index == 7
    assert store.state == StoreState(3, 1_000)
    assert queries.head(store.connection, "new") is None
    assert counts(store) == {"e": 3, "t": 3, "u": 3}
    store.apply([appended("s", 3, 4, 2), appended("new", 0, 6, 1, b'["w"]', "f")], StoreState(6, 1_001))
    store.commit(8, 1)
    assert counts(store) == {"e": 5, "t": 5, "u": 5, "f": 1, "w": 1}
    assert problems(store) == []


def test_a_transaction_that_sqlite_ended_itself_can_be_rolled_back_and_closed(tmp_path):
    store = StoreDb(tmp_path / "main-1.db", cache_bytes=1 << 20)
    store.apply([appended("s", 0, 1, 3)], StoreState(3, 1_000))
    store.db.connection.execute("ROLLBACK")
    store.rollback()
    assert queries.head(store.connection, "s") is None
    store.apply([appended("s", 0, 1, 3)], StoreState(3, 1_000))
    store.db.connection.execute("ROLLBACK")
    store.close()


def test_snapshots_are_replaced_and_are_deleted_with_their_stream(store):
    def saved(version, data):
        return SnapshotSaved(SaveSnapshot("main", "s", version, data), 5)

    store.apply(
        [appended("s", 0, 1, 3), saved(1, b"1"), saved(2, b"2"), saved(1, b"3")], StoreState(3, 1_000)
    )
    assert [(s.version, s.data_raw) for s in queries.snapshots(store.connection, "s", None, latest=False)] == [
        (1, b"3"), (2, b"2"),
    ]  # fmt: skip
    store.apply([SnapshotsDeleted("s", 2)], StoreState(3, 1_000))
    assert [s.version for s in queries.snapshots(store.connection, "s", None, latest=False)] == [1]
    again = appended("s", 3, 4, 1)
    again.heads[0] = ("s", Head(3, 3))
    store.apply([StreamDeleted("s", Head(2, 3)), again], StoreState(4, 1_000))
    assert queries.snapshots(store.connection, "s", None, latest=False) == []
    store.commit(1, 1)
    assert problems(store) == []


def test_rows_of_a_tombstone_are_removed_in_steps_with_their_counts(store, monkeypatch):
    monkeypatch.setattr("shoal.storage.engine.store_db.RECLAIM_ROWS", 2)
    store.apply([appended("gone", 0, 1, 5), appended("kept", 0, 6, 1)], StoreState(6, 1_000))
    store.apply([StreamDeleted("gone", Head(4, 5, tombstoned=True))], StoreState(6, 1_000))
    rounds = 0
    while store.reclaiming:
        store.reclaim()
        store.commit(rounds, 1)
        assert problems(store) == []
        rounds += 1
    # Three rounds remove the five rows, and a fourth round finds none.
    assert rounds == 4
    assert counts(store) == {"e": 1, "t": 1, "u": 1}
    assert store.connection.execute("SELECT count(*) FROM event").fetchone() == (1,)


def deleted(
    stream: str, version: int, total: int, epoch_us: int = 1_000, known_from: int = 0
) -> StreamDeleted:
    return StreamDeleted(stream, Head(version, version + 1, deletion=Deletion(epoch_us, total, known_from)))


def reclaim_all(store, state: StoreState) -> None:
    """Reclaim all deleted rows, and verify the store after each step."""
    store.apply([], state)
    while store.reclaiming:
        store.reclaim()
        store.commit(1, 1)
        assert problems(store) == []


def ids_of(store, stream: str, *event_ids: str) -> dict[str, int]:
    found = queries.stored_ids(store.connection, stream, event_ids)
    return {event_id: stored.version for event_id, stored in found.items()}


def test_a_deleted_stream_keeps_its_ids_and_the_end_of_its_hash_chain(store, monkeypatch):
    monkeypatch.setattr("shoal.storage.engine.store_db.RECLAIM_ROWS", 2)
    state = StoreState(6, 1_000, 5)
    store.apply([appended("s", 0, 1, 5), appended("kept", 0, 6, 1), deleted("s", 4, 5)], state)
    before = ids_of(store, "s", "s-0", "s-4", "s-5")
    assert before == {"s-0": 0, "s-4": 4}
    reclaim_all(store, state)
    assert store.connection.execute("SELECT count(*) FROM event").fetchone() == (1,)
    assert ids_of(store, "s", "s-0", "s-4", "s-5") == before
    assert counts(store) == {"e": 1, "t": 1, "u": 1}
    again = appended("s", 5, 7, 2)
    again.heads[0] = ("s", Head(6, 5, deletion=Deletion(1_000, 5, 0)))
    store.apply([again], StoreState(8, 1_001, 5))
    store.commit(2, 1)
    assert problems(store) == []
    store.connection.execute("UPDATE deletion SET known_from = 3")
    assert problems(store) == ["its deletion is not what was stored"]


@pytest.mark.parametrize("removed", [True, False], ids=["removed", "still there"])
@pytest.mark.parametrize("level", [1, 2], ids="deleted at level {}".format)
def test_the_id_of_a_deleted_event_can_be_reused(store, removed, level, monkeypatch):
    """The id can be reused whether or not the deleted event's row is still in SQLite.

    At feature level 1, the rows of deleted events always remain.
    """
    monkeypatch.setattr("shoal.storage.engine.store_db.RECLAIM_ROWS", 1)
    head = Head(4, 5, deletion=Deletion(1_000, 5, 0) if level > 1 else None)
    state = StoreState(5, 1_000, 5)
    store.apply([appended("s", 0, 1, 5), StreamDeleted("s", head)], state)
    if removed:
        reclaim_all(store, state)
    row = ("s", 5, 6, "s-2", "e", 1_001, b"anew", None, None, None, b'["t"]', 1_001, None)
    reused = RowsAppended([row], [True], [("s", structs.replace(head, version=5))], 1_001, [("s", "s-2")])
    store.apply([reused], StoreState(6, 1_001, 5))
    store.commit(2, 1)
    assert problems(store) == []
    assert ids_of(store, "s", "s-1", "s-2") == {"s-1": 1, "s-2": 5}
    reclaim_all(store, StoreState(6, 1_001, 5))
    assert ids_of(store, "s", "s-1", "s-2") == {"s-1": 1, "s-2": 5}


def test_long_ids_take_no_more_space_than_short_ones(store):
    change = appended("s", 0, 1, 1)
    change.rows[0] = (*change.rows[0][:3], "x" * 200, *change.rows[0][4:])
    state = StoreState(1, 1_000, 1)
    store.apply([change, deleted("s", 0, 1)], state)
    reclaim_all(store, state)
    assert ids_of(store, "s", "x" * 200, "x" * 199) == {"x" * 200: 0}
    assert store.connection.execute("SELECT max(length(event_id)) FROM deleted_id").fetchone() == (16,)


def test_expired_ids_are_removed_after_the_next_deletion(store, monkeypatch):
    monkeypatch.setattr("shoal.storage.tables.deletions_db.FORGET_IDS", 2)
    state = StoreState(5, 1_000, 5)
    store.apply([appended("old", 0, 1, 5), deleted("old", 4, 5)], state)
    reclaim_all(store, state)
    later = StoreState(6, 1_000 + KNOWN_US, 6)
    store.apply([appended("new", 0, 6, 1), deleted("new", 0, 6, later.epoch_us)], later)
    reclaim_all(store, later)
    assert store.connection.execute("SELECT count(*) FROM deleted_id").fetchone() == (1,)
    assert ids_of(store, "new", "new-0") == {"new-0": 0}


def test_a_permanently_deleted_stream_leaves_no_ids(store):
    state = StoreState(5, 1_000, 5)
    store.apply([appended("s", 0, 1, 5), deleted("s", 4, 5)], state)
    reclaim_all(store, state)
    store.apply([StreamDeleted("s", Head(4, 5, tombstoned=True))], state)
    reclaim_all(store, state)
    for table in ("deletion", "deleted_id", "event", "reclaim"):
        assert store.connection.execute(f"SELECT count(*) FROM {table}").fetchone() == (0,)


def test_a_small_stream_is_removed_with_its_delete(store):
    """The rows are removed in the same SQLite commit as the delete, because another commit would add flash wear."""
    store.apply([appended("s", 0, 1, 5), deleted("s", 4, 5)], StoreState(5, 1_000, 5))
    assert not store.reclaiming
    assert store.connection.execute("SELECT count(*) FROM event").fetchone() == (0,)


def test_reclaiming_continues_after_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr("shoal.storage.engine.store_db.RECLAIM_ROWS", 2)
    store = StoreDb(tmp_path / "main-1.db", cache_bytes=1 << 20)
    store.apply(
        [appended("gone", 0, 1, 5), StreamDeleted("gone", Head(4, 5, tombstoned=True))], StoreState(5, 1_000)
    )
    store.commit(1, 1)
    store.close()
    again = StoreDb(tmp_path / "main-1.db", cache_bytes=1 << 20)
    assert again.reclaiming
    again.close()


def test_the_name_caches_are_bounded_and_correct(store, monkeypatch):
    monkeypatch.setattr("shoal.storage.engine.store_db._CACHED_NAMES", 3)
    position = 1
    for turn in range(3):
        changes = []
        for n in range(8):
            changes.append(appended(f"s{n}", turn, position, 1, f'["t{n}"]'.encode(), f"e{n}"))
            position += 1
        store.apply(changes, StoreState(position - 1, 1_000))
    store.commit(1, 1)
    assert problems(store) == []
    assert set(counts(store).values()) == {3}


def test_a_modified_meta_table_is_detected_as_corruption(tmp_path):
    store = StoreDb(tmp_path / "main-1.db", cache_bytes=1 << 20)
    store.apply([appended("s", 0, 1, 3)], StoreState(3, 1_000))
    store.commit(7, 1)
    store.db.connection.execute("UPDATE meta SET value = 6 WHERE key = 'applied_index'")
    store.close()
    with pytest.raises(DatabaseCorrupt, match="meta table"):
        StoreDb(tmp_path / "main-1.db", cache_bytes=1 << 20)


def test_new_ids_of_many_streams_are_looked_up_with_one_statement(store):
    store.apply([appended(f"s{n}", 0, n + 1, 1) for n in range(64)], StoreState(64, 1_000))
    connection, statements = store.connection, []
    connection.exec_trace = lambda _cursor, sql, _bindings: statements.append(sql) or True
    # Each id is stored, but in another stream.
    need = Need("main", ids={f"s{n}": [f"s{n + 1}-0"] for n in range(63)})
    assert fetch_one(connection, need).ids == {}
    assert len(statements) == 1


@pytest.mark.parametrize("before", [0, 2, IDS_AT_ONCE - 1, IDS_AT_ONCE, 300])
def test_a_stored_id_is_found_among_any_number_of_new_ids(store, before):
    store.apply([appended("a", 0, 1, 1), appended("b", 0, 2, 2)], StoreState(3, 1_000))
    need = Need("main", ids={"a": [b"%016d" % n for n in range(before)], "b": ["b-1"], "c": ["b-1"]})
    assert {key: each.position for key, each in fetch_one(store.connection, need).ids.items()} == {
        ("b", "b-1"): 3
    }
