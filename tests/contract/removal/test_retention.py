"""Retention policies are set, read, replaced and removed in the same way in every implementation."""

from __future__ import annotations

import asyncio
import re

import pytest

from shoal.errors import InvalidRequest, NotFound
from shoal.model.machine import retention_policies
from shoal.types import NO_STREAM, BuiltInPolicy, NewEvent, RetentionPolicy


async def test_setting_a_policy_reports_what_it_will_remove(store):
    for name, count in (("board-1", 10), ("board-2", 3), ("other", 10)):
        await store.streams.append(name, NO_STREAM, [NewEvent("e", n) for n in range(count)])
    plan = await store.retention.set("board-*", max_count=4)
    assert (plan.name, plan.pattern, plan.max_count, plan.max_age_ms) == ("board-*", "board-*", 4, None)
    assert (plan.streams, plan.events, plan.age_counts) == (1, 6, False)
    assert 6 * 100 < plan.bytes < 6 * 250
    plan = await store.retention.set("other", name="all", max_bytes=5 * plan.bytes // 6)
    assert (plan.streams, plan.events) == (1, pytest.approx(5, abs=1))
    assert [policy.name for policy in await store.retention.list()] == ["all", "board-*"]


async def test_max_count_stops_at_a_recent_snapshot_and_max_bytes_does_not(store):
    await store.streams.append("s", NO_STREAM, [NewEvent("e", n) for n in range(10)])
    await store.snapshots.save("s", 2, {})
    assert (await store.retention.set("s", max_count=4)).events == 3
    assert (await store.retention.set("s", max_count=4, max_bytes=1)).events > 3


async def test_a_snapshot_that_is_far_behind_keeps_no_events(store, monkeypatch):
    monkeypatch.setattr(retention_policies, "KEPT_AFTER_SNAPSHOT", 6)
    await store.streams.append("s", NO_STREAM, [NewEvent("e", n) for n in range(10)])
    await store.snapshots.save("s", 2, {})
    assert (await store.retention.set("s", max_count=4)).events == 6


async def test_a_policy_is_replaced_and_removed_by_its_name(store):
    await store.retention.set("a*", name="p", max_age_ms=1_000)
    await store.retention.set("b*", name="p", max_bytes=2_000)
    assert await store.retention.list() == [RetentionPolicy("p", "b*", max_bytes=2_000)]
    assert (await store.retention.get("p")).pattern == "b*"
    await store.retention.remove("p")
    assert await store.retention.list() == []
    for gone in (store.retention.get, store.retention.remove):
        with pytest.raises(NotFound):
            await gone("p")


@pytest.mark.parametrize(
    ("arguments", "pointer"),
    [
        ({"pattern": "a"}, "max_bytes"),
        ({"pattern": "", "name": "p", "max_count": 1}, "pattern"),
        ({"pattern": "a", "name": "..", "max_count": 1}, "name"),
        ({"pattern": "a", "max_count": 0}, "max_count"),
        ({"pattern": "a", "max_age_ms": True}, "max_age_ms"),
    ],
)
async def test_an_invalid_policy_is_refused(store, arguments, pointer):
    with pytest.raises(InvalidRequest) as refused:
        await store.retention.set(**arguments)
    assert refused.value.pointer.strip("/") == pointer


async def test_a_policy_names_those_that_it_overrules_and_those_that_overrule_it(store):
    await store.retention.set("meter", max_count=1_000_000)
    await store.retention.set("*-log", max_age_ms=1_000)
    await store.retention.set("$retention", max_count=1_000)
    await store.retention.set("*", max_count=5, force=True)
    plan = await store.retention.set("*", max_count=10, force=True)
    assert (plan.overrules, plan.overruled_by) == (["*-log", "meter"], ["*-log"])
    plan = await store.retention.get("meter")
    assert (plan.overrules, plan.overruled_by) == ([], ["*"])


@pytest.mark.parametrize("order", [1, -1])
async def test_a_wider_policy_overrules_a_narrower_one_only_by_force(store, order):
    limits = {"home/meter": 1_000, "home/*": 20}
    first, second = [*limits][::order]
    await store.retention.set(first, max_count=limits[first])
    with pytest.raises(InvalidRequest, match=re.escape(repr(first))) as refused:
        await store.retention.set(second, max_count=limits[second])
    assert refused.value.pointer == "force"
    with pytest.raises(InvalidRequest, match="true or false"):
        await store.retention.set(second, max_count=limits[second], force="no")
    assert [each.name for each in await store.retention.list()] == [first]

    await store.retention.set(second, max_count=limits[second], force=True)
    for pattern, count in limits.items():
        await store.retention.set(pattern, max_count=count, roll_up_ms=60_000)
    with pytest.raises(InvalidRequest):
        await store.retention.set("home/*", max_count=19)


async def test_the_advice_of_a_refusal_leads_to_an_accepted_policy(store):
    await store.retention.set("home/*", max_bytes=10**9)
    with pytest.raises(InvalidRequest, match="each limit of the wider one"):
        await store.retention.set("home/log", max_count=5)
    assert not (await store.retention.set("home/log", max_count=5, max_bytes=10**9)).overruled_by


async def test_of_two_simultaneous_policies_that_conflict_only_one_is_set(store):
    results = await asyncio.gather(
        store.retention.set("home/meter", max_count=1_000),
        store.retention.set("home/*", max_count=20),
        *(store.retention.set(f"shed-{number}", max_count=1) for number in range(30)),
        return_exceptions=True,
    )
    assert [type(each) for each in results if isinstance(each, Exception)] == [InvalidRequest]
    assert len(await store.retention.list()) == 31


async def test_a_built_in_policy_is_marked_and_conflicts_with_nothing_until_it_is_set_again(store):
    await store.retention.provide("mqtt/*", 1_000, create=True)
    own = BuiltInPolicy("mqtt/*", "mqtt/*", max_bytes=1_000, roll_up_ms=3_600_000)
    assert await store.retention.list() == [own]
    for plan in await store.retention.set("mqtt/plug", max_count=9), await store.retention.get("mqtt/*"):
        assert (plan.built_in, plan.overrules, plan.overruled_by) == (plan.name == "mqtt/*", [], [])

    with pytest.raises(InvalidRequest, match="mqtt/plug"):
        await store.retention.set("mqtt/*", max_bytes=1_000)
    plan = await store.retention.set("mqtt/*", max_bytes=1_000, force=True)
    assert (plan.built_in, plan.roll_up_ms, plan.overrules) == (False, 3_600_000, ["mqtt/plug"])
    assert not any(each.built_in for each in await store.retention.list())


async def test_what_the_owner_does_to_a_built_in_policy_stays(store):
    for name in "ab":
        await store.retention.provide(name, 1_000, create=True)
    await store.retention.remove("a")
    await store.retention.set("b", max_bytes=1_000, roll_up_ms=0)
    for name in "ab":
        await store.retention.provide(name, 1_000, create=True)
    assert await store.retention.list() == [RetentionPolicy("b", "b", max_bytes=1_000)]


@pytest.mark.parametrize(
    "changed", [{}, {"max_bytes": 999}, {"max_count": 5}, {"roll_up_ms": 3_600_000}, {"pattern": "t"}]
)
async def test_only_an_unchanged_policy_of_an_earlier_release_becomes_built_in(store, changed):
    await store.retention.set(**{"pattern": "s", "name": "s", "max_bytes": 1_000} | changed)
    before = await store.retention.list()
    for name in "s", "removed":
        await store.retention.provide(name, 1_000, create=False)
    converted = [BuiltInPolicy("s", "s", max_bytes=1_000, roll_up_ms=3_600_000)]
    assert await store.retention.list() == (before if changed else converted)


async def test_a_reading_dated_2099_does_not_block_removal_by_time(store):
    times = ("2001-01-01T00:00:00Z", "2099-01-01T00:00:00Z", "2001-01-02T00:00:00Z", "2001-01-03T00:00:00Z")
    await store.streams.append("s", NO_STREAM, [NewEvent("e", 0, occurred_at=each) for each in times])
    for before, events in (("2002-01-01T00:00:00Z", 1), ("2060-01-01T00:00:00Z", 3)):
        done = await store.streams.scavenge("s", before=before, require_snapshot=False, dry_run=True)
        assert done.events == events


async def test_a_pattern_that_is_not_a_stream_id_matches_nothing(store):
    assert (await store.retention.set(".", name="dot", max_count=1)).streams == 0
