"""Retention policies are set, read, replaced and removed in the same way in every implementation."""

from __future__ import annotations

import pytest

from shoal.errors import InvalidRequest, NotFound
from shoal.model.machine import retention_policies
from shoal.types import NO_STREAM, NewEvent, RetentionPolicy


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
    await store.retention.set("*", max_count=5)
    plan = await store.retention.set("*", max_count=10)
    assert (plan.overrules, plan.overruled_by) == (["*-log", "meter"], ["*-log"])
    plan = await store.retention.get("meter")
    assert (plan.overrules, plan.overruled_by) == ([], ["*"])


async def test_a_reading_dated_2099_does_not_block_removal_by_time(store):
    times = ("2001-01-01T00:00:00Z", "2099-01-01T00:00:00Z", "2001-01-02T00:00:00Z", "2001-01-03T00:00:00Z")
    await store.streams.append("s", NO_STREAM, [NewEvent("e", 0, occurred_at=each) for each in times])
    for before, events in (("2002-01-01T00:00:00Z", 1), ("2060-01-01T00:00:00Z", 3)):
        done = await store.streams.scavenge("s", before=before, require_snapshot=False, dry_run=True)
        assert done.events == events


async def test_a_pattern_that_is_not_a_stream_id_matches_nothing(store):
    assert (await store.retention.set(".", name="dot", max_count=1)).streams == 0
