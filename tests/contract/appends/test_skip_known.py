"""An append with `skip_known` stores the events that are new to their stream, and counts the others."""

from __future__ import annotations

import asyncio

import pytest

from shoal.errors import ConditionFailed, EventDeleted, EventIdReused, InvalidRequest, WrongExpectedVersion
from shoal.types import ANY_VERSION, NO_STREAM, Condition, NewEvent, Query, QueryItem, StreamWrite


def batch(ids: str) -> list[NewEvent]:
    return [NewEvent("e", {"id": each}, event_id=each) for each in ids]


async def forward(store, ids: str, expected: int = ANY_VERSION, **more) -> tuple[int, int, int, bool]:
    done = await store.streams.append("s", expected, batch(ids), skip_known=True, **more)
    return done.first_version, done.version, done.skipped, done.duplicate


async def stored(store, stream_id: str = "s") -> str:
    return "".join(event.event_id for event in await store.streams.read(stream_id))


async def test_new_events_are_stored_in_their_order_wherever_the_known_ones_are(store):
    assert await forward(store, "bd") == (0, 1, 0, False)
    with pytest.raises(EventIdReused, match="skip_known"):
        await store.streams.append("s", ANY_VERSION, batch("adcbe"))
    assert await forward(store, "adcbe") == (2, 4, 2, False)
    assert await stored(store) == "bdace"
    assert await forward(store, "") == (5, 4, 0, False)


async def test_a_retry_succeeds_and_does_not_hide_what_others_appended(store):
    await forward(store, "a")
    assert await forward(store, "ab", 0) == (1, 1, 1, False)
    await forward(store, "x")
    assert await forward(store, "ab", 0) == (0, 1, 2, True)
    with pytest.raises(WrongExpectedVersion):
        await forward(store, "abc", 1)
    assert await stored(store) == "abx"


@pytest.mark.parametrize("change", [{"data": 2}, {"tags": ["t"]}, {"occurred_at": "2026-01-10T10:00:00Z"}])
@pytest.mark.parametrize("new", ["", "b"])
async def test_a_known_id_with_other_content_refuses_the_whole_append(store, change, new):
    await forward(store, "a")
    other = {"event_type": "e", "data": {"id": "a"}, "event_id": "a"} | change
    with pytest.raises(EventIdReused, match="with other content:") as refused:
        await store.streams.append("s", ANY_VERSION, [*batch(new), other], skip_known=True)
    assert refused.value.event_id == "a"
    assert await stored(store) == "a"


async def test_a_repeated_id_and_a_flag_that_is_not_a_bool_are_refused(store):
    with pytest.raises(InvalidRequest, match="twice"):
        await forward(store, "aa")
    with pytest.raises(InvalidRequest, match="True or False"):
        await store.streams.append("s", ANY_VERSION, batch("a"), skip_known="false")
    assert not await store.streams.exists("s")


async def test_removed_events_are_known_and_deleted_ones_need_reuse_ids(store):
    await forward(store, "abc")
    await store.streams.scavenge("s", keep_versions=1, require_snapshot=False)
    assert await forward(store, "abcd") == (3, 3, 3, False)
    await store.streams.delete("s")
    await forward(store, "e")
    with pytest.raises(EventDeleted) as refused:
        await forward(store, "def")
    assert await forward(store, "def", reuse_ids=refused.value.reuse_ids) == (5, 6, 1, False)
    assert await stored(store) == "edf"


async def test_forwarders_that_overlap_store_each_event_once(store):
    results = await asyncio.gather(*(forward(store, ids) for ids in ("abc", "bcd", "cde", "abc")))
    assert sorted(await stored(store)) == list("abcde")
    assert sum(skipped for _, _, skipped, _ in results) == 12 - 5


async def test_several_streams_are_counted_separately_and_a_retry_passes_the_condition(store):
    streams = store.streams
    await streams.append("s", NO_STREAM, batch("ab"))
    await streams.append("t", NO_STREAM, batch("a"))
    writes = [
        StreamWrite("s", 1, batch("bc")),
        StreamWrite("t", 0, batch("a")),
        StreamWrite("u", -1, batch("a")),
    ]
    query = Query((QueryItem(("e",)),))
    with pytest.raises(ConditionFailed):
        await streams.append_many(writes, Condition(query, 2), skip_known=True)
    first = await streams.append_many(writes, Condition(query, 3), skip_known=True)
    assert (first.position, first.skipped, first.duplicate) == (5, 2, False)
    assert [(each, each.position, each.skipped) for each in first.results] == [
        (2, 4, 1),
        (0, 4, 1),
        (0, 5, 0),
    ]
    again = await streams.append_many(writes, Condition(query, 3), skip_known=True)
    assert (again.position, again.skipped, again.duplicate) == (5, 4, True)
    assert [(each, each.position, each.skipped) for each in again.results] == [
        (2, 4, 2),
        (0, 3, 1),
        (0, 5, 1),
    ]
    assert [await stored(store, name) for name in "stu"] == ["abc", "a", "a"]
