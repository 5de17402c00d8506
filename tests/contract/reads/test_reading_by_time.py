"""Reading by time, from one stream and from all.

`since` and `until` are inclusive and refer to when events occurred.
"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from shoal.errors import InvalidRequest, StreamNotFound
from shoal.store.api import Store
from shoal.types import ANY_VERSION, CaughtUp, Event, EventFilter, NewEvent, Query, QueryItem


async def appended(store: Store, count: int = 12) -> list[Event]:
    """Appends events to two streams alternately. Each event has a different timestamp."""
    for number in range(count):
        event = NewEvent("even" if number % 4 == 0 else "odd", number, tags=["t"] * (number % 3 == 0))
        await store.streams.append("ab"[number % 2], ANY_VERSION, [event])
    events = await store.streams.read_all(count=count)
    assert len({event.clock_us for event in events}) == count
    return events


def data(events: list[Event]) -> list[int]:
    return [event.data for event in events]


async def test_every_read_takes_since_and_until(store: Store) -> None:
    events = await appended(store)
    since, until = events[3].clock_time, events[8].clock_us
    streams = store.streams
    span = {"since": since, "until": until}
    assert data(await streams.read("a", **span)) == [4, 6, 8]
    assert data(await streams.read("a", None, 2, "backward", **span)) == [8, 6]
    assert data((await streams.read_page("b", 0, 10, **span)).events) == [3, 5, 7]
    assert data(await streams.read_all(**span)) == [3, 4, 5, 6, 7, 8]
    assert data(await streams.read_all(None, 4, "backward", **span)) == [8, 7, 6, 5]
    assert data(await streams.read_all(events[4].position, **span)) == [5, 6, 7, 8]
    assert data(await streams.read_by_event_types(["even"], **span)) == [4, 8]
    assert data(await streams.read_by_tags(["t"], **span)) == [3, 6]
    query = Query((QueryItem(("even",), ()), QueryItem((), ("t",))))
    assert data((await streams.query(query, **span)).events) == [3, 4, 6, 8]
    assert data((await streams.read_events(EventFilter(("odd",), until=until))).events) == [1, 2, 3, 5, 6, 7]
    assert data((await streams.read_events(EventFilter(("odd",), since=since))).events) == [
        3,
        5,
        6,
        7,
        9,
        10,
        11,
    ]


async def test_read_until_read_range_and_version_at(store: Store) -> None:
    events = await appended(store)
    streams = store.streams
    noon = datetime.fromtimestamp(0, UTC) + timedelta(microseconds=events[6].clock_us)
    assert data(await streams.read_until("a", noon)) == [0, 2, 4, 6]
    assert data(await streams.read_until("a", noon, 3, "backward")) == [6, 4, 2]
    assert data(await streams.read_range("a", events[2].clock_us, noon)) == [2, 4, 6]
    assert await streams.read_range("a", noon, events[2].clock_us) == []
    assert await streams.version_at("a", noon) == 3
    assert await streams.version_at("a", events[7].clock_us) == 3
    assert await streams.version_at("a", "1999-12-31T23:59:59Z") == -1
    with pytest.raises(StreamNotFound):
        await streams.version_at("nobody", noon)
    with pytest.raises(InvalidRequest, match=r"^at must be a time"):
        await streams.version_at("a", "noon")


async def test_a_tail_starts_at_a_timestamp(store: Store) -> None:
    events = await appended(store)
    selection = EventFilter(since=events[9].clock_us)
    for stream_id, wanted in ((None, [9, 10, 11]), ("b", [9, 11])):
        found = []
        async for item in store.streams.tail(selection, stream_id=stream_id):
            if isinstance(item, CaughtUp):
                break
            found.append(item.data)
        assert found == wanted
    with pytest.raises(InvalidRequest, match="no end"):
        await anext(store.streams.tail(EventFilter(until=events[9].clock_us)))


@pytest.mark.parametrize(
    "wrong",
    ["yesterday", "2026-12-12", "2026-12-12T18:00:00", 1.5, True, datetime(2026, 12, 12), 10**18],  # noqa: DTZ001
)
async def test_an_invalid_time_is_refused_with_a_valid_example(store: Store, wrong: object) -> None:
    await appended(store, 1)
    for read in (store.streams.read("a", since=wrong), store.streams.read_all(until=wrong)):
        with pytest.raises(InvalidRequest, match="2026-12-12T18:00:00\\+01:00"):
            await read
