"""A selector that can match nothing is refused, and so is a change that would skip events."""

from __future__ import annotations

import pytest

from shoal.errors import InvalidRequest
from shoal.types import ANY_VERSION, NewEvent


async def append(store, *names: str) -> None:
    """Append events that have the name as their stream, their type, their tag and in their data."""
    for name in names:
        await store.streams.append(name, ANY_VERSION, [NewEvent(name, {"name": name}, tags=[name])])


async def drained(store, name: str = "sub") -> list[int]:
    found: list[int] = []
    while events := await store.subscriptions.pull(name):
        found += [each.position for each in events]
        await store.subscriptions.ack_leases(name, [each.lease for each in events])
    return found


async def test_wildcards_in_names_and_the_streams_of_other_stores_are_refused(store):
    await append(store, "order-1", "order.paid")
    for kind, selector, advice in [
        ("stream", "order-*", "event_pattern"),
        ("stream", "$all", "by all"),
        ("stream", "$et-paid", "event_type"),
        ("event_pattern", "$ce-*", "such as 'order-"),
        ("event_type", ["order.paid", "order.*"], "list the types"),
    ]:
        with pytest.raises(InvalidRequest, match=advice):
            await store.subscriptions.subscribe(kind, selector, "sub", any_selector=True)
        await store.subscriptions.create(kind, "later", "sub")
        with pytest.raises(InvalidRequest, match=advice):
            await store.subscriptions.update("sub", selector=selector, force=True)
        assert (await store.subscriptions.get("sub")).selector == "later"
        await store.subscriptions.unsubscribe("sub")
    await store.subscriptions.create("event_pattern", "order-*", "sub")
    assert await drained(store) == [1]


@pytest.mark.parametrize("kind", ["stream", "event_type"])
async def test_a_name_with_a_star_is_accepted_if_it_exists(store, kind):
    await append(store, "ab", "a*")
    await store.subscriptions.create(kind, "a*", "sub")
    assert await drained(store) == [2]


async def test_a_stored_subscription_keeps_a_name_that_no_event_has_any_more(store):
    await append(store, "a*")
    await store.subscriptions.create("event_type", "a*", "sub")
    await store.streams.delete("a*", hard=True)
    with pytest.raises(InvalidRequest):
        await store.subscriptions.create("event_type", "a*", "other")
    await store.subscriptions.subscribe("event_type", "a*", "sub")
    await store.subscriptions.wait_for("sub", 1)
    assert (await store.subscriptions.update("sub", selector=["a*", "b"])).selector == ["a*", "b"]


async def test_a_dotted_key_matches_that_key_or_else_the_path(store):
    payloads = [
        {"a": {"b": 1}},
        {"a.b": 1},
        {"a.b": None, "a": {"b": 1}},
        {"a": "b"},
        {"a": [{"b": 2}, {"b": 1}]},
        {"in": {"a": {"b": 1}}},
    ]
    await store.streams.append("s", ANY_VERSION, [NewEvent("t", each) for each in payloads])
    for selector, expected in [
        ({"a.b": 1}, [1, 2]),
        ({"a.b": {"$exists": False}}, [4, 5, 6]),
        ({"a.1.b": {"$lt": 2}}, [5]),
        ({"a.2.b": {"$exists": True}}, []),
        ({"in": {"a.b": 1}}, [6]),
    ]:
        await store.subscriptions.create("event_payload", selector, "sub")
        assert await drained(store) == expected, selector
        await store.subscriptions.unsubscribe("sub")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "old", "new", "again"),
    [
        ("stream", "old", "new", [2, 3]),
        ("event_pattern", "o*", "*", [2, 3, 4]),
        ("tags", {"all": ["new", "old"]}, ["new"], [2, 3]),
        ("tags", ["old"], ["old", "new"], [2, 3, 4]),
        ("event_payload", {"name": "old"}, {"name": {"$exists": True}}, [2, 3, 4]),
        ("event_type", "old", ["old", "new"], [2, 3, 4]),
    ],
)
async def test_a_change_that_skips_passed_events_is_refused_and_says_how_to_get_them(
    store, kind, old, new, again
):
    await append(store, "old", "new", "new", "old")
    await store.subscriptions.create(kind, old, "sub")
    await store.subscriptions.reset("sub", "end")
    with pytest.raises(
        InvalidRequest, match=r"'new' at position 2.*`shoal subscription reset sub 1"
    ) as refusal:
        await store.subscriptions.update("sub", selector=new, max_in_flight=7)
    unchanged = await store.subscriptions.get("sub")
    assert (unchanged.selector, unchanged.options.max_in_flight == 7) == (old, False)
    await store.subscriptions.update("sub", selector=new, force=True)
    assert await drained(store) == []
    await store.subscriptions.reset("sub", refusal.value.facts["reset_to"])
    assert await drained(store) == again


@pytest.mark.parametrize("start", ["end", 2])
async def test_only_the_events_between_the_start_and_the_checkpoint_count_as_passed(store, start):
    await append(store, "early", "early")
    await store.subscriptions.create("event_type", "old", "sub", start_from=start)
    await append(store, "passed", "old")
    assert await drained(store) == [4]
    with pytest.raises(InvalidRequest, match="at position 3"):
        await store.subscriptions.update("sub", selector="passed")
    await store.subscriptions.update("sub", selector=["early", "old", "late"])
    await append(store, "late")
    await store.subscriptions.update("sub", selector="late")
    assert await drained(store) == [5]


async def test_force_must_be_a_boolean(store):
    await store.subscriptions.create("stream", "a", "sub")
    with pytest.raises(InvalidRequest, match="force"):
        await store.subscriptions.update("sub", selector="b", force="no")
