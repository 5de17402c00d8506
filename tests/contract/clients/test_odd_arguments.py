"""An argument of the wrong type is refused with InvalidRequest, and changes nothing."""

from __future__ import annotations

from enum import IntEnum, StrEnum

import pytest

import shoal
from shoal.errors import ConfigError, InvalidRequest
from shoal.gateway import Gateway
from shoal.types import ANY_VERSION, EventFilter, NewEvent

CALLS = {
    "delete a snapshot": lambda store: store.snapshots.delete_at("a", None),
    "load a snapshot": lambda store: store.snapshots.load_at("a", None),
    "tail a stream": lambda store: anext(store.streams.tail(EventFilter(), 0, 7)),
    "tail after": lambda store: anext(store.streams.tail(EventFilter(), "0")),
    "find an event": lambda store: store.streams.find_event(7),
    "find in a stream": lambda store: store.streams.find_event("id", 7),
    "list streams": lambda store: store.streams.list_page(7),
    "direction": lambda store: store.streams.read_page("a", direction=None),
    "consistency": lambda store: store.streams.read_page("a", consistency=True),
    "scavenge": lambda store: store.streams.scavenge("a", keep_versions=1, limit="1"),
    "hard delete": lambda store: store.streams.delete("a", hard="false"),
    "append": lambda store: store.streams.append("a", None, [NewEvent("t", {})]),
    "skip known": lambda store: store.streams.append("a", ANY_VERSION, [NewEvent("t", {})], skip_known="no"),
    "reuse ids": lambda store: store.streams.append("a", ANY_VERSION, [NewEvent("t", {})], reuse_ids="1"),
    "delete at a version": lambda store: store.streams.delete("a", expected_version="0"),
    "read a stream": lambda store: store.streams.read(7),
    "read from": lambda store: store.streams.read("a", -1),
    "read no events": lambda store: store.streams.read_all(count=0),
    "read an event": lambda store: store.streams.read_event("a", None),
    "version": lambda store: store.streams.get_version(None),
    "history": lambda store: store.streams.read_events(EventFilter(), history=7),
    "scavenge by force": lambda store: store.streams.scavenge("a", keep_versions=1, force="false"),
    "scavenge a pattern": lambda store: store.streams.scavenge_matching(None, keep_versions=1),
    "scavenge from": lambda store: store.streams.scavenge_matching("*", 7, keep_versions=1),
    "scavenge no stream": lambda store: store.streams.scavenge_matching("b*", keep_versions=1, force="no"),
    "get a policy": lambda store: store.retention.get(None),
    "remove a policy": lambda store: store.retention.remove(""),
    "aggregate": lambda store: store.aggregate("a", consistency="strong"),
}
SUBSCRIPTION_CALLS = {
    "unsubscribe": lambda store: store.subscriptions.unsubscribe(7, "sub"),
    "pull": lambda store: store.subscriptions.pull(["sub"]),
}


async def outcomes_of(calls, store):
    outcomes = {}
    for name, call in calls.items():
        try:
            outcomes[name] = await call(store)
        except Exception as error:  # noqa: BLE001 - the assertion shows every wrong outcome at once
            outcomes[name] = type(error)
    return outcomes


async def test_an_argument_of_the_wrong_type_is_refused_and_changes_nothing(store):
    await store.streams.append("a", ANY_VERSION, [NewEvent("t", {})])
    await store.snapshots.save("a", 0, {})
    assert await outcomes_of(CALLS, store) == dict.fromkeys(CALLS, InvalidRequest)
    assert await store.snapshots.exists_at("a", 0)
    assert await store.streams.get_version("a") == 0


async def test_a_subscription_name_or_type_of_the_wrong_type_is_refused(store):
    await store.subscriptions.create("all", None, "sub")
    assert await outcomes_of(SUBSCRIPTION_CALLS, store) == dict.fromkeys(SUBSCRIPTION_CALLS, InvalidRequest)
    assert await store.subscriptions.exists("sub")


async def test_none_means_no_prefix_and_0_and_1_count_as_flags(store):
    await store.streams.append("a", ANY_VERSION, [NewEvent("t", {})] * 2)
    assert await store.streams.list_streams(None) == ["a"]
    options = {"keep_versions": 1, "require_snapshot": 0, "force": 0, "dry_run": 1}
    planned = await store.streams.scavenge("a", **options)
    assert planned.events == 1
    assert planned.dry_run is True
    assert (await store.streams.scavenge_matching("*", **options)).streams == [planned]


async def test_require_snapshot_none_keeps_the_protection(store):
    await store.streams.append("a", ANY_VERSION, [NewEvent("t", {})] * 2)
    done = await store.streams.scavenge_matching("*", keep_versions=1, require_snapshot=None)
    assert done.uncovered == ["a"]
    with pytest.raises(InvalidRequest, match="snapshot"):
        await store.streams.scavenge("a", keep_versions=1, require_snapshot=None)


@pytest.mark.parametrize("name", [7, ["main"], "\ud800"])
async def test_a_store_name_that_cannot_be_sent_is_refused(shoald, name):
    with pytest.raises(ConfigError, match="name of a store"):
        shoal.connect(*shoald.urls, store=name)
    async with Gateway(*shoald.urls) as gateway:
        with pytest.raises(ConfigError, match="name of a store"):
            await gateway.get_version(name, "a")


async def test_gateway_options_that_are_not_a_mapping_are_refused(shoald):
    async with Gateway(*shoald.urls) as gateway:
        with pytest.raises(InvalidRequest, match="opts must be a dict"):
            await gateway.read_until("main", "a", "2100-01-01T00:00:00Z", 10)


async def test_an_overlong_history_is_invalid_in_every_store(store):
    with pytest.raises(InvalidRequest, match="history"):
        await store.streams.read_events(EventFilter(), history="n" * 20_000)


@pytest.mark.parametrize("history", ["saved\n", " ", "saved "])
async def test_a_history_that_no_header_can_carry_is_refused_before_the_first_response(shoald, history):
    async with shoal.connect(*shoald.urls) as store:
        with pytest.raises(InvalidRequest, match="history"):
            await store.streams.read_events(EventFilter(), history=history)


async def test_none_as_the_type_of_a_subscription_matches_any_type(store):
    await store.subscriptions.create("all", None, "sub")
    assert (await store.subscriptions.get(None, "sub")).name == "sub"
    await store.subscriptions.unsubscribe(None, "sub")
    assert not await store.subscriptions.exists("sub")


async def test_enums_count_as_their_values(store):
    stream, one = StrEnum("Stream", ["a"]).a, IntEnum("Number", ["one"]).one
    named = NewEvent(stream, {}, tags=[stream], event_id=stream)
    appended = await store.streams.append(stream, ANY_VERSION, [named, NewEvent("t", {})])
    assert type(appended.stream_id) is str
    assert [event.event_id for event in await store.streams.read_by_tags([stream])] == ["a"]
    await store.streams.append("a", one, [NewEvent("t", {})])
    await store.snapshots.save(stream, one, {})
    assert [event.version for event in await store.streams.read(stream, one, count=one)] == [1]
    assert await store.streams.list_streams(stream) == ["a"]
    assert (await store.aggregate(stream, at=one)).version == 1
    await store.streams.delete("a", expected_version=IntEnum("Version", {"last": 2}).last)


async def test_the_name_of_a_retention_policy_may_be_an_enum(store):
    name = StrEnum("Policy", ["short"]).short
    await store.retention.set("a*", name="short", max_count=5)
    await store.retention.get(name)
    await store.retention.remove(name)
    assert await store.retention.list() == []
