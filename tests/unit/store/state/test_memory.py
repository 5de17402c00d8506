"""Tests that `StoreMemory` keeps new rows, stream heads and deletes until they are committed to SQLite."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.model.machine.head import Head
from shoal.model.machine.machine import RowsAppended, StoreState, StreamDeleted
from shoal.model.machine.roll_ups import RollUpsChanged
from shoal.store.state import memory as module
from shoal.store.state.memory import StoreMemory
from shoal.types import EventFilter, Query, QueryItem


def row(stream, version, position, event_id=None, kind="e", tags=None):
    return (
        stream,
        version,
        position,
        event_id or f"id-{position}",
        kind,
        1,
        b"123",
        None,
        None,
        None,
        tags,
        1,
        None,
    )


def appended(*rows):
    heads = [(r[0], Head(r[1])) for r in rows]
    return RowsAppended(list(rows), [False] * len(rows), heads, 1)


@pytest.fixture
def memory():
    """A store's memory with six events, one per log entry: a0 b0 a1 a2 b1 a3 (stream and version)."""
    made = StoreMemory(StoreState())
    for index, (stream, version) in enumerate(
        [("a", 0), ("b", 0), ("a", 1), ("a", 2), ("b", 1), ("a", 3)], start=1
    ):
        made.state.position = index
        made.apply(index, appended(row(stream, version, index)))
    return made


def positions(rows):
    return [r[2] for r in rows]


def versions(rows):
    return [r[1] for r in rows]


def test_rows_by_position(memory):
    assert positions(memory.tail.between(0, 99, backward=False)) == [1, 2, 3, 4, 5, 6]
    assert positions(memory.tail.between(2, 4, backward=True)) == [4, 3, 2]
    assert positions(memory.tail.between(7, 9, backward=False)) == []
    assert positions(memory.tail.between(1, -1, backward=True)) == []


@given(st.integers(0, 6), st.integers(-1, 8), st.integers(-1, 8), st.integers(1, 5), st.booleans())
def test_any_range_of_a_stream_after_any_commit(committed, low, high, count, backward):
    memory = StoreMemory(StoreState())
    for n in range(6):
        memory.apply(n + 1, appended(row("a", n, n + 1)))
    memory.forget(committed, committed)
    expected = [n for n in range(committed, 6) if low <= n <= high]
    expected = expected[::-1] if backward else expected
    assert versions(memory.tail.of_stream("a", low, high, count, backward=backward)) == expected[:count]
    ranged = memory.tail.between(low + 1, high + 1, backward=backward)
    assert versions(ranged) == expected


def test_committed_rows_are_dropped_and_the_base_advances(memory):
    memory.forget(3, 3)
    assert memory.base == 3
    assert (memory.tail.first_version("a"), memory.tail.first_version("b")) == (2, 1)
    memory.forget(6, 6)
    assert memory.tail.first_version("a") is None
    assert "a" not in memory.tail
    memory.forget(2, 2)
    assert memory.base == 6  # forgetting up to an older position has no effect


def test_ids_are_found_in_the_tail_alone(memory):
    assert memory.stored_id("a", "id-3").version == 1
    assert memory.stored_id("b", "id-3") is None
    assert memory.stored_id("missing", "id-3") is None
    memory.apply(7, appended(row("a", 4, 7, "later")))
    assert memory.stored_id("a", "later").position == 7
    memory.forget(3, 3)
    assert memory.stored_id("a", "id-3") is None
    assert memory.stored_id("a", "later").version == 4


def test_a_delete_hides_rows_until_sqlite_has_it(memory):
    memory.apply(7, StreamDeleted("a", Head(3, 4)))
    assert positions(memory.matching(EventFilter(), 1, 6, 10, backward=False)) == [2, 5]
    assert memory.hides(row("a", 3, 6))
    assert not memory.hides(row("a", 4, 8))
    readable = memory.readable_now()
    memory.forget(6, 6)
    assert memory.hidden()
    memory.forget(7, 6)
    assert not memory.hidden()
    assert not memory.hides(row("a", 3, 6))
    assert readable([row("a", 3, 6), row("b", 1, 5), row("a", 4, 9)]) == [row("b", 1, 5), row("a", 4, 9)]


def test_a_stream_deleted_twice_stays_hidden_until_the_second_is_committed(memory):
    memory.apply(7, StreamDeleted("a", Head(3, 4)))
    memory.apply(8, appended(row("a", 4, 7)))
    memory.apply(9, StreamDeleted("a", Head(4, 5, tombstoned=True)))
    memory.forget(7, 6)
    assert memory.hidden()
    assert memory.hides(row("a", 4, 7))
    memory.forget(9, 7)
    assert not memory.hidden()


def test_matching_applies_filter_count_and_direction():
    memory = StoreMemory(StoreState(4))
    memory.base = 0
    first = row("a", 0, 1, kind="x", tags=b'["t"]')
    rows = [first, row("$s", 0, 2, kind="x"), row("b", 0, 3), row("a", 1, 4, kind="x")]
    memory.apply(1, appended(*rows))
    assert positions(memory.matching(EventFilter(types=("x",)), 1, 4, 9, backward=False)) == [1, 4]
    assert positions(memory.matching(EventFilter(types=("x",), system=True), 1, 4, 2, backward=True)) == [
        4,
        2,
    ]
    assert positions(memory.matching(EventFilter(tags=("t",)), 1, 4, 9, backward=False)) == [1]
    # Append conditions also match system streams.
    assert memory.first_match(Query((QueryItem(("x",)),)), 1) == 2
    assert memory.first_match(Query((QueryItem(("x",)),)), 4) is None


def test_trimming_keeps_the_heads_of_uncommitted_streams(memory, monkeypatch):
    monkeypatch.setattr(module, "HEADS_CACHED", 1)
    memory.cache_head("cold", Head(9))
    memory.cache_head("a", Head(0))
    assert memory.heads["a"] == Head(3)  # `cache_head` kept the newer Head(3), and ignored the stale Head(0)
    memory.apply(7, StreamDeleted("deleted", Head(-1, 0, tombstoned=True)))
    memory.forget(4, 4)
    memory.trim()
    assert [name in memory.heads for name in ("a", "b", "cold", "deleted")] == [True, True, False, True]
    memory.forget(7, 6)
    memory.trim()
    assert not any(name in memory.heads for name in ("a", "b", "deleted"))


def test_a_head_fetched_by_a_read_is_cached_only_if_nothing_was_evicted_since(memory, monkeypatch):
    before = memory.times_trimmed
    memory.cache_head_from_read("read", Head(3), before)
    memory.cache_head_from_read("missing", None, before)
    memory.cache_head_from_read("a", Head(0), before)
    assert (memory.heads["read"], memory.heads["missing"], memory.heads["a"]) == (Head(3), None, Head(3))
    monkeypatch.setattr(module, "HEADS_CACHED", 3)
    memory.cache_head_from_read("no room", Head(1), before)
    memory.forget(7, 6)
    # Evict stream heads from the cache. A head that was read from SQLite before the eviction may be stale, so it must
    # not be cached.
    memory.trim()
    assert memory.times_trimmed > before
    memory.cache_head_from_read("read", Head(3), before)
    assert not any(name in memory.heads for name in ("no room", "read"))
    memory.cache_head_from_read("read", Head(4), memory.times_trimmed)
    assert memory.heads["read"] == Head(4)


def test_reads_of_many_streams_neither_push_out_the_heads_of_commands_nor_grow_the_cache(memory, monkeypatch):
    monkeypatch.setattr(module, "HEADS_CACHED", 10)
    memory.forget(7, 6)
    for n in range(8):
        memory.cache_head(f"sensor-{n}", Head(n))
    written = dict(memory.heads)
    for n in range(100):
        memory.cache_head_from_read(f"order-{n}", Head(1), memory.times_trimmed)
        assert f"order-{n}" in memory.heads
        memory.trim()
        assert written.items() <= memory.heads.items()
    for n in range(100, 200):  # Nothing is trimmed while there are no commands.
        memory.cache_head_from_read(f"order-{n}", Head(1), memory.times_trimmed)
    assert len(memory.heads) < 20


def test_a_head_that_has_changed_since_its_read_outlives_those_of_other_reads(memory, monkeypatch):
    monkeypatch.setattr(module, "HEADS_CACHED", 10)
    memory.cache_head_from_read("new", None, memory.times_trimmed)
    memory.cache_head_from_read("old", Head(4), memory.times_trimmed)
    memory.apply(8, RowsAppended([row("new", 0, 7)], [False], [("new", Head(0))], 1))
    memory.apply(9, StreamDeleted("old", Head(4, 5)))
    for n in range(100):
        memory.cache_head_from_read(f"order-{n}", Head(1), memory.times_trimmed)
        memory.trim()
    assert (memory.heads["new"], memory.heads["old"]) == (Head(0), Head(4, 5))


def test_hidden_maps_each_deleted_stream_to_its_first_visible_version(memory):
    assert memory.hidden() == {}
    memory.apply(7, StreamDeleted("a", Head(3, 4)))
    assert memory.hidden() == {"a": 4}
    memory.apply(8, StreamDeleted("a", Head(3, 4, tombstoned=True)))
    assert memory.hidden()["a"] > 2**53


def test_an_event_is_readable_until_a_delete_may_have_hidden_it(memory):
    assert memory.is_readable("a", 3, 0)
    assert memory.is_readable("elsewhere", 3, 0)
    memory.apply(7, StreamDeleted("a", Head(3, 4)))
    assert memory.deletes == 1
    assert not memory.is_readable("a", 3, 0)
    # The state of stream "b" is cached in memory, and shows that "b" was not deleted.
    assert memory.is_readable("b", 1, 0)
    # The stream "elsewhere" is not cached, so it must be treated as possibly deleted.
    assert not memory.is_readable("elsewhere", 3, 0)
    assert memory.is_readable("elsewhere", 3, 1)


def test_what_a_reader_was_told_is_hidden_never_changes(memory):
    before = memory.hidden()
    memory.apply(7, StreamDeleted("a", Head(3, 4)))
    during = memory.hidden()
    memory.forget(7, 6)
    assert (before, during, memory.hidden()) == ({}, {"a": 4}, {})


def test_a_change_of_roll_ups_alone_is_reported():
    memory = StoreMemory(StoreState())
    changed = []
    memory.on_change = changed.extend
    memory.apply(1, RollUpsChanged("tank", 0, ()))
    assert changed == ["tank"]
