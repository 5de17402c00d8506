"""Events that a subscription has not settled are not removed. If removal is forced, an event records the loss."""

from __future__ import annotations

import pytest

from shoal.store.reads import retention_holds
from shoal.store.streams import scavenging
from shoal.types import NO_STREAM, NewEvent

TEN = [NewEvent("odd" if n % 2 else "even", {"n": n}, tags=[f"n{n}"]) for n in range(10)]


async def ten(store, **options):
    """Appends ten events, and creates a subscription that acknowledges the first three."""
    await store.streams.append("s", NO_STREAM, TEN)
    await store.subscriptions.create("stream", "s", "mail", **options)
    for event in await store.subscriptions.pull("mail", 3):
        await store.subscriptions.ack("s", "mail", event.version)


async def cut(store, before: int = 9, **more):
    return await store.streams.scavenge("s", before_version=before, require_snapshot=False, **more)


async def losses(store):
    if not await store.streams.exists("$retention"):
        return []
    return [event.data for event in await store.streams.read("$retention", allow_removed=True)]


async def test_unsettled_events_stay(store):
    await ten(store)
    planned = await cut(store, dry_run=True)
    done = await cut(store)
    assert (done.first_version, done.held_by, planned.held_by) == (3, ["mail"], ["mail"])
    assert [event.version for event in await store.subscriptions.pull("mail", 100)] == list(range(3, 10))
    assert await losses(store) == []


async def test_what_is_removed_by_force_is_recorded(store):
    await ten(store)
    done = await cut(store, force=True)
    assert (done.first_version, done.held_by) == (9, [])
    loss = {"subscription": "mail", "stream_id": "s", "first_version": 3, "last_version": 8}
    assert await losses(store) == [loss]
    assert [event.version for event in await store.subscriptions.pull("mail", 100)] == [9]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "selector", "first"),
    [
        ("event_type", "odd", 1),
        ("event_type", "other", 9),
        ("tags", ["n9"], 9),
        ("tags", ["n4", "n9"], 4),
        ("tags", {"all": ["n4", "n5"]}, 9),
        ("tags", {"all": ["n4", "n9"]}, 9),
        ("event_pattern", "s*", 0),
        ("event_pattern", "t*", 9),
        ("event_payload", {"n": 1}, 1),
        ("stream", "other", 9),
        ("all", None, 0),
    ],
)
async def test_a_subscription_holds_only_the_events_that_it_selects(store, kind, selector, first):
    await store.streams.append("s", NO_STREAM, TEN)
    await store.subscriptions.create(kind, selector, "other")
    assert (await cut(store)).first_version == first


async def test_a_subscription_that_has_settled_everything_holds_nothing(store):
    await ten(store)
    for event in await store.subscriptions.pull("mail", 100):
        await store.subscriptions.ack("s", "mail", event.version)
    assert (await cut(store)).first_version == 9


async def test_holds_and_sizes_are_found_when_the_events_exceed_the_scan_limit(store, monkeypatch):
    for module in (retention_holds, scavenging):
        monkeypatch.setattr(module, "SCAN_LIMIT", 4)
    await store.streams.append("s", NO_STREAM, TEN)
    await store.subscriptions.create("tags", {"all": ["n2", "n99"]}, "none")
    await store.subscriptions.create("tags", ["n7"], "late")
    assert (await cut(store, dry_run=True)).held_by == ["late"]
    planned = await cut(store, force=True, dry_run=True)
    done = await cut(store, force=True)
    assert (planned.events, done.events) == (9, 9)
    assert done.bytes * 0.5 < planned.bytes < done.bytes * 2


@pytest.mark.sampled
@pytest.mark.parametrize("how", ["one", "pattern"])
async def test_old_losses_are_removed_as_other_events_are(store, how):
    await ten(store)
    for before in (5, 6, 7):
        await cut(store, before, force=True)
    if how == "one":
        done = await store.streams.scavenge("$retention", keep_versions=1)
    else:
        (done,) = (await store.streams.scavenge_matching("$*", keep_versions=1)).streams
        others = (await store.streams.scavenge_matching("*", "$retention", keep_versions=1)).streams
        assert [each.stream_id for each in others] == ["s"]
    assert (done.stream_id, done.events) == ("$retention", 2)
    assert [loss["last_version"] for loss in await losses(store)] == [6]


async def test_the_removal_of_a_parked_event_is_logged(store, caplog):
    await store.streams.append("s", NO_STREAM, TEN)
    await store.subscriptions.create("stream", "s", "mail", ordered=False)
    first, *others = await store.subscriptions.pull("mail", 10)
    await store.subscriptions.nack("mail", [first.lease], "park")
    await store.subscriptions.ack_leases("mail", [event.lease for event in others])
    assert (await cut(store, force=True)).first_version == 9
    assert "subscription 'mail' loses 1 parked events" in caplog.text
