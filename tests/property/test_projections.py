"""Whatever happens to a store, a projection has exactly the events that it should, or raises an error with reason."""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass, replace
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal import ANY_VERSION, EventFilter, Query, QueryItem, StreamWrite
from shoal.errors import BeginningRemoved
from shoal.model.reads.query import compile_filter
from shoal.model.reads.selection import added_types, canonical
from shoal.projections import OtherRevision
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal.types import Limits
from tests.support.ledger import booked, ledger, seen, shorten

STREAMS = ("account-1", "account-2", "account-3", "sensor-1", "sensor-2")


@dataclass
class Written:
    position: int
    stream_id: str
    fate: str = "stored"


async def run_history(rng):
    store = MemoryStore("main", FakeClock(), Limits(page_events=3))
    written, tables = [], []
    may_forget = rng.sample(STREAMS, rng.randint(0, 2))
    await store.project(projection := ledger(may_forget=may_forget))

    def of_accounts(fate):
        return [each.position for each in written if each.fate == fate and each.stream_id[0] == "a"]

    accepted_gaps = set()
    for _ in range(40):
        stream_id = rng.choice(STREAMS)
        alive = [each for each in written if each.stream_id == stream_id and each.fate != "deleted"]
        action = rng.choice(["append"] * 4 + ["shorten", "shorten", "delete", "project", "project", "revise"])
        if action == "append":
            names = rng.sample(STREAMS, rng.randint(1, 3))
            writes = [StreamWrite(name, ANY_VERSION, booked(rng.randint(1, 2))) for name in names]
            await store.streams.append_many(writes)
            for write in writes:
                written += [
                    Written(len(written) + at + 1, write.stream_id) for at in range(len(write.events))
                ]
        elif action == "shorten" and alive:
            await shorten(store, stream_id)
            for each in alive[:-1]:
                each.fate = "removed"
        elif action == "delete":
            await store.streams.delete(stream_id)
            for each in alive:
                each.fate = "deleted"
        elif action == "project":
            gaps = {*of_accounts("removed")} - {*tables} - accepted_gaps
            if gaps:
                with pytest.raises(BeginningRemoved):
                    await store.project(projection)
                assert await seen(projection) == tables
            await store.project(replace(projection, allow_removed=bool(gaps)))
            accepted_gaps |= gaps
            tables = sorted({*tables, *of_accounts("stored")})
        elif action == "revise":
            projection = replace(projection, revision=projection.revision + 1)
            gone = [written[position - 1] for position in {*tables} - {*of_accounts("stored")}]
            would_lose = any(each.stream_id not in may_forget for each in gone)
            accepted_gaps = {*of_accounts("removed")}
            if would_lose or accepted_gaps:
                with pytest.raises(BeginningRemoved):
                    await store.project(projection)
                assert await seen(projection) == tables
            await store.project(
                replace(projection, allow_removed=bool(accepted_gaps)), discard_tables=would_lose
            )
            tables = of_accounts("stored")
        assert await seen(projection) == tables


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(20))
async def test_the_tables_follow_a_random_history(seed):
    await run_history(random.Random(seed))


TEXTS = st.lists(st.text("a'%:?\\\" é,", min_size=1, max_size=3), max_size=3).map(tuple)
SELECTIONS = st.builds(
    EventFilter,
    types=TEXTS,
    tags=TEXTS,
    tags_match=st.sampled_from(["any", "all"]),
    stream_pattern=st.sampled_from([None, "a*", "it's:%"]),
    query=st.none() | st.lists(st.builds(QueryItem, TEXTS, TEXTS), min_size=1, max_size=2).map(Query),
)


@pytest.mark.slow
@given(SELECTIONS)
def test_a_selection_is_recognised_in_any_order_and_one_with_another_tag_is_not(selection):
    async def scenario():
        store = MemoryStore("main", FakeClock())
        for tags in ((), selection.tags[:1], selection.tags):
            for event_type in ("other", *selection.types):
                await store.streams.append(
                    "a", ANY_VERSION, booked(event_type=event_type, tags=tuple({*tags}))
                )
        await store.project(first := ledger(selection=selection))
        expected = [event.position for event in (await store.streams.read_events(selection, 0, None)).events]
        query = selection.query and Query(selection.query.items[::-1])
        turned = EventFilter(
            selection.types[::-1] * 2,
            selection.tags[::-1],
            selection.tags_match,
            selection.stream_pattern,
            query,
        )
        await store.project(replace(first, selection=turned))
        other = EventFilter(
            selection.types, (*selection.tags, "z"), selection.tags_match, selection.stream_pattern, query
        )
        with pytest.raises(OtherRevision):
            await store.project(replace(first, selection=other))
        await store.project(replace(first, revision=2))
        assert await seen(first) == expected

    asyncio.run(scenario())


def test_a_selection_with_added_types_differs_only_in_events_of_those_types():
    rng = random.Random(0)

    def some(names):
        return tuple(rng.sample(names, rng.randint(0, 2)))

    def selection():
        items = tuple(QueryItem(some("abc"), some("xy")[:1]) for _ in range(rng.randint(0, 2)))
        return EventFilter(some("abc"), query=Query(items) if items else None)

    wider = 0
    for old, new in product([selection() for _ in range(200)], repeat=2):
        if added := added_types(canonical(old), canonical(new)):
            wider += 1
            for event in product("s", "abcd", ((), "x", "y", "xy")):
                was, is_now = compile_filter(old)(*event), compile_filter(new)(*event)
                assert was == is_now or (is_now and event[1] in added)
    assert wider > 100
