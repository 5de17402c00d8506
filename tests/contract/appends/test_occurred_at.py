"""Tests for events that bring their own timestamp, such as imported events and readings that arrive late.

The time that a sender gives is stored and returned, and never moves the order.
"""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from shoal.errors import EventIdReused, InvalidRequest
from shoal.store.api import Store
from shoal.types import ANY_VERSION, NewEvent, StreamWrite


async def test_occurred_at_sets_the_time_of_an_event(store: Store) -> None:
    times = ["1950-07-01T12:00:00+02:00", datetime(2015, 5, 1, tzinfo=UTC), 1_800_000_000_000_000, None]
    events = [NewEvent("e", number, occurred_at=when) for number, when in enumerate(times)]
    await store.streams.append("s", ANY_VERSION, events)
    await store.streams.append_many([StreamWrite("s", ANY_VERSION, [{"event_type": "e", "data": 4}])])
    found = await store.streams.read("s")
    assert [event.clock_time for event in found[:3]] == [
        "1950-07-01T10:00:00.000000Z",
        "2015-05-01T00:00:00.000000Z",
        "2027-01-15T08:00:00.000000Z",
    ]
    # `epoch_us` is the time of the append, regardless of `occurred_at`.
    assert found[0].epoch_us == found[3].epoch_us < found[4].epoch_us
    until = await store.streams.read_until("s", "2015-05-01T00:00:00Z")
    assert [event.data for event in until] == [0, 1]
    assert [event.data for event in await store.streams.read_all(since=found[2].clock_us)][:1] == [2]


async def test_a_duplicate_must_have_the_same_occurred_at(store: Store) -> None:
    event = NewEvent("e", 1, event_id="id", occurred_at="2015-05-01T02:00:00+02:00")
    first = await store.streams.append("s", ANY_VERSION, [event])
    same = NewEvent("e", 1, event_id="id", occurred_at="2015-05-01T00:00:00Z")
    again = await store.streams.append("s", ANY_VERSION, [same])
    assert (first.duplicate, again.duplicate, again) == (False, True, first)
    for when in (None, "2015-05-01T00:00:01Z"):
        with pytest.raises(EventIdReused):
            await store.streams.append("s", ANY_VERSION, [NewEvent("e", 1, event_id="id", occurred_at=when)])


@pytest.mark.parametrize("wrong", ["yesterday", "2026-12-12T18:00:00", 1.5, datetime(2026, 12, 12)])  # noqa: DTZ001
async def test_an_invalid_occurred_at_is_refused_with_a_pointer(store: Store, wrong: object) -> None:
    with pytest.raises(InvalidRequest, match="2026-12-12T18:00:00\\+01:00") as refused:
        await store.streams.append("s", ANY_VERSION, [NewEvent("e", 1), NewEvent("e", 1, occurred_at=wrong)])
    assert refused.value.pointer == "/events/1/occurred_at"
