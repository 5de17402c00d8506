"""Tests that timestamps in seconds, milliseconds or nanoseconds are refused, not read as microseconds."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from shoal.errors import InvalidRequest
from shoal.types import ANY_VERSION, EventFilter, NewEvent, Query, QueryItem

SECONDS = 1_768_039_200
WRONG = [
    (SECONDS, "looks like seconds.*2026-01-10T10:00:00"),
    (str(SECONDS), "looks like seconds"),
    (-SECONDS, "looks like seconds"),
    (SECONDS * 10**3, "looks like milliseconds.*2026-01-10T10:00:00"),
    (SECONDS * 10**9, "looks like nanoseconds"),
    (str(SECONDS * 10**9), "looks like nanoseconds"),
    (SECONDS + 0.5, "whole number of microseconds"),
]


def calls(store, time):
    streams = store.streams
    return [
        lambda: streams.read("s", since=time),
        lambda: streams.read_until("s", time),
        lambda: streams.version_at("s", time),
        lambda: streams.read_all(until=time),
        lambda: streams.query(Query((QueryItem(("e",)),)), since=time),
        lambda: anext(streams.tail(EventFilter(since=time))),
        lambda: anext(streams.tail(EventFilter(since=time), None, "s")),
        lambda: streams.scavenge("s", before=time, require_snapshot=False, dry_run=True),
        lambda: streams.scavenge_matching("*", before=time, require_snapshot=False, dry_run=True),
    ]


async def test_an_event_time_in_another_unit_is_refused_and_the_unit_is_named(store):
    for time, message in WRONG:
        with pytest.raises(InvalidRequest, match=message) as refused:
            await store.streams.append("s", -2, [NewEvent("e", 1), NewEvent("e", 1, occurred_at=time)])
        assert refused.value.pointer == "/events/1/occurred_at"
        assert "microseconds" in refused.value.detail
    assert not await store.streams.exists("s")


async def test_every_query_refuses_a_bound_in_another_unit(store):
    await store.streams.append("s", ANY_VERSION, [NewEvent("e", {})])
    for time, message in [*WRONG, (1, "looks like seconds")]:
        for call in (*calls(store, time), lambda time=time: store.aggregate("s", until=time)):
            with pytest.raises(InvalidRequest, match=message):
                await call()


async def test_zero_and_dates_of_1970_are_bounds(store):
    await store.streams.append("s", ANY_VERSION, [NewEvent("e", {})])
    for time in (0, "1970-01-01T00:00:00-05:00", datetime(1970, 1, 2, tzinfo=UTC)):
        assert len(await store.streams.read("s", since=time)) == 1
        for call in calls(store, time):
            await call()


async def test_a_store_with_events_of_1970_accepts_their_timestamps_as_numbers(store):
    streams = store.streams
    await streams.append("s", ANY_VERSION, [NewEvent("e", 1)])
    await streams.append("old", ANY_VERSION, [NewEvent("e", 1, occurred_at="1970-01-02T00:00:00Z")])
    (old,) = await streams.read_all(until=86_400_000_000)
    assert old.clock_us == 86_400_000_000
    assert len(await streams.read("s", since=old.clock_us)) == 1
