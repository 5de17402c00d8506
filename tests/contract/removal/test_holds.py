"""A removal stops exactly at the first event that a subscription or a snapshot needs."""

from __future__ import annotations

import pytest

from shoal.errors import InvalidRequest
from shoal.types import NO_STREAM, NewEvent
from tests.support.fixtures.consumers import pull

FORTY = [NewEvent(f"t{n}", {"n": n}, tags=[f"n{n}", "all"]) for n in range(40)]


async def cut(store, **more):
    more = {"require_snapshot": False} | more
    return await store.streams.scavenge("s", keep_versions=1, **more)


async def save(store, version, kind, state=None):
    await store.snapshots.save("s", version, state or {}, {"$kind": kind})


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "selector", "first"),
    [
        ("event_type", ["t33", "t21"], 21),
        ("tags", {"all": ["all", "n17"]}, 17),
        ("tags", {"all": ["n16", "n17"]}, 39),
        ("event_payload", {"n": 99}, 39),
        ("event_payload", {"n": {"$gte": 25}}, 25),
    ],
)
async def test_a_subscription_holds_only_from_the_first_event_that_it_selects(store, kind, selector, first):
    await store.streams.append("s", NO_STREAM, FORTY)
    await store.subscriptions.create(kind, selector, "picky")
    done = await cut(store)
    assert (done.first_version, done.held_by) == (first, ["picky"] if first < 39 else [])
    assert not await store.streams.exists("$retention")


async def test_a_call_with_a_limit_still_stops_at_the_selected_event(store):
    await store.streams.append("s", NO_STREAM, FORTY)
    await store.subscriptions.create("event_payload", {"n": 25}, "picky")
    assert [(await cut(store, limit=10)).first_version for _ in range(4)] == [10, 20, 25, 25]


async def test_a_parked_event_holds_its_own_stream_until_it_is_skipped(store):
    await store.streams.append("s", NO_STREAM, FORTY)
    await store.streams.append("other", NO_STREAM, FORTY[:3])
    await store.subscriptions.create("event_pattern", "*", "mail", ordered=False)
    while events := await store.subscriptions.pull("mail", 1):
        action = "park" if events[0].data["n"] == 7 else "skip"
        await store.subscriptions.nack("mail", [events[0].lease], action)
    done = await store.streams.scavenge_matching("*", keep_versions=1, require_snapshot=False)
    assert [(each.first_version, each.held_by) for each in done.streams] == [(2, []), (7, ["mail"])]
    await store.subscriptions.skip_parked("mail")
    assert (await cut(store)).first_version == 39


async def test_events_that_were_acknowledged_behind_an_open_one_are_not_held(store):
    await store.streams.append("slow", NO_STREAM, FORTY[:1])
    await store.streams.append("s", NO_STREAM, FORTY)
    await store.subscriptions.create("event_pattern", "*", "sub")
    events = await pull(store, 41)
    await store.subscriptions.ack_leases("sub", [each.lease for each in events[1:6]])
    assert (await cut(store)).first_version == 5


async def test_the_latest_snapshot_of_each_class_holds_the_events_after_it(store):
    await store.streams.append("s", NO_STREAM, FORTY)
    for version, kind in ((3, "Cart/1(a)"), (9, "Audit/1(b)"), (20, "Cart/2(a,c)"), (30, "Audit/1(b)")):
        await save(store, version, kind)
    done = await cut(store)
    assert (done.first_version, done.held_by) == (21, ["$snapshot:Audit", "$snapshot:Cart"])
    assert (await store.retention.set("s", max_count=1)).events == 0


async def test_a_plan_names_every_holder_and_not_only_the_first(store):
    await store.streams.append("s", NO_STREAM, FORTY)
    await save(store, 5, "Cart/1()")
    await store.subscriptions.create("event_type", "t20", "mail")
    first, second = (await store.retention.set("s", max_count=1)).notes
    assert ("'Cart'" in first, "'mail'" in second) == (True, True)


async def test_only_force_lets_a_scavenge_pass_the_snapshot_of_another_class(store):
    await store.streams.append("s", NO_STREAM, FORTY)
    await save(store, 5, "Rare/1()")
    await save(store, 39, "Busy/1()")
    assert (await cut(store, require_snapshot=True)).first_version == 6
    assert (await cut(store, require_snapshot=True, force=True)).first_version == 39


async def test_a_snapshot_that_removed_events_follow_holds_nothing(store):
    await store.streams.append("s", NO_STREAM, FORTY)
    await save(store, 5, "Rare/1()")
    await store.streams.scavenge("s", before_version=7, require_snapshot=False, force=True)
    assert (await cut(store)).first_version == 39


async def test_an_aggregate_stands_in_for_the_events_only_if_it_has_a_sum(store):
    await store.streams.append("s", NO_STREAM, FORTY)
    await save(store, 39, "aggregate", {"n": 39, "note": {"$overwrite": 1}})
    with pytest.raises(InvalidRequest, match=r"without a \$sum"):
        await cut(store, require_snapshot=True)
    await save(store, 39, "aggregate", {"n": {"$sum": 780}})
    assert (await cut(store, require_snapshot=True)).first_version == 39


async def test_an_aggregate_without_a_sum_does_not_hide_a_programs_snapshot(store):
    await store.streams.append("s", NO_STREAM, FORTY)
    await save(store, 38, "Cart/1()")
    await save(store, 39, "aggregate", {"n": 39})
    assert (await cut(store, require_snapshot=True)).first_version == 39
