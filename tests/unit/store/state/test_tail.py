"""Tests that the indexes of in-memory events give the same results as a full scan, but visit fewer rows."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.model.machine.machine import StoreState
from shoal.model.reads.query import compile_filter
from shoal.model.rows import Row
from shoal.store.state.memory import StoreMemory
from shoal.store.state.tail import MemoryTail
from shoal.types import EventFilter, Query, QueryItem

TYPES, TAGS, STREAMS = "xyz", "abcd", "st"


def row(position: int, version: int = 0, stream: str = "s", kind: str = "x", tags: str = "") -> Row:
    named = ",".join(f'"{tag}"' for tag in tags)
    raw = f"[{named}]".encode() if tags else None
    return (stream, version, position, f"id-{position}", kind, 1, b"1", None, None, None, raw, 1, None)


def positions(rows: object) -> list[int]:
    assert hasattr(rows, "__iter__")
    return [found[2] for found in rows]


kinds = st.lists(st.sampled_from(TYPES), max_size=3).map(tuple)
tags = st.lists(st.sampled_from(TAGS), max_size=3).map(tuple)
queries = st.lists(st.builds(QueryItem, kinds, tags), min_size=1, max_size=3).map(
    lambda each: Query(tuple(each))
)
filters = st.builds(
    EventFilter,
    types=kinds,
    tags=tags,
    tags_match=st.sampled_from(["any", "all"]),
    query=st.none() | queries,
    system=st.just(value=True),
)
appended = st.tuples(st.sampled_from(STREAMS), st.sampled_from(TYPES), st.text(TAGS, max_size=4))
steps = st.lists(st.lists(appended, max_size=9) | st.integers(0, 40), max_size=8)


@pytest.mark.slow
@given(steps, filters, st.integers(0, 40), st.integers(0, 40), st.integers(1, 9), st.booleans())
def test_the_selected_rows_match_the_filter_after_any_appends_and_commits(
    history: list[list[tuple[str, str, str]] | int],
    selection: EventFilter,
    low: int,
    high: int,
    count: int,
    backward: bool,
) -> None:
    memory = StoreMemory(StoreState())
    rows: list[Row] = []
    versions = dict.fromkeys(STREAMS, 0)
    last = 0
    for step in history:
        if isinstance(step, int):
            memory.forget(0, min(step, last))
            rows = [each for each in rows if each[2] > min(step, last)]
        else:
            made = []
            for stream, kind, named in step:
                last += 1
                made.append(row(last, versions[stream], stream, kind, named))
                versions[stream] += 1
            memory.tail.extend(made)
            rows += made
        matches = compile_filter(selection)
        wanted = [
            each[2]
            for each in (reversed(rows) if backward else rows)
            if low <= each[2] <= high
            and matches(each[0], each[4], [] if each[10] is None else each[10].decode())
        ]
        assert positions(memory.matching(selection, low, high, count, backward=backward)) == wanted[:count]
        for stream in STREAMS:
            own = [each[2] for each in rows if each[0] == stream and low <= each[2] <= high]
            assert positions(memory.tail.of_stream_within(stream, low, high)) == own


@pytest.mark.parametrize(
    ("selection", "examined"),
    [
        (EventFilter(tags=("order-700",)), [700]),
        (EventFilter(tags=("all", "order-700"), tags_match="all"), [700]),
        (EventFilter(types=("rare",)), [500, 1_000]),
        (EventFilter(types=("common",), tags=("order-7",)), [7]),
        (
            EventFilter(query=Query((QueryItem((), ("order-9",)), QueryItem(("rare",), ("all",))))),
            [9, 500, 1_000],
        ),
        (EventFilter(tags=("nowhere",)), []),
    ],
)
def test_only_rows_found_in_an_index_are_examined(selection: EventFilter, examined: list[int]) -> None:
    """The cost of a read or an append condition must not grow with the number of events not yet committed to SQLite."""
    tail = MemoryTail()
    for n in range(1, 1_001):
        kind = "common" if n % 500 else "rare"
        tail.extend(
            [("s", n, n, f"id-{n}", kind, 1, b"1", None, None, None, f'["all","order-{n}"]'.encode())]
        )
    assert positions(tail.candidates(selection, 1, 1_000, backward=False)) == examined
    assert positions(tail.candidates(selection, 1, 1_000, backward=True)) == examined[::-1]
    assert positions(tail.candidates(selection, 8, 700, backward=False)) == [
        n for n in examined if 8 <= n <= 700
    ]


def test_the_later_of_two_events_with_one_id_is_found_after_the_earlier_is_committed() -> None:
    """Two events can share an id if the first was deleted and then stored again."""
    tail = MemoryTail()
    first, second = ((*row(n, n)[:3], "again", *row(n, n)[4:]) for n in (1, 2))
    tail.extend([first])
    assert tail.of_id("s", "again") is first
    tail.extend([second])
    tail.forget(1)
    assert tail.of_id("s", "again") is second
    tail.forget(2)
    assert tail.of_id("s", "again") is None
