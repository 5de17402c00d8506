"""Retention skips a stream that a subscription holds, but only until the subscription lets enough of it go."""

from __future__ import annotations

import pytest

from shoal.store.streams import retention_rounds
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.nodes import events, opened, small


@pytest.fixture
async def store(tmp_path):
    """A store whose policy wants to remove the first 150 of 160 events, of which 10 are worth a write."""
    async with opened(small(tmp_path)) as node:
        store = node.store("main")
        store.retention.stop_timer()
        await store.streams.append("s", ANY_VERSION, [NewEvent("first", {}), *events(159)])
        await store.retention.set("s", max_count=10)
        yield store


@pytest.fixture
def looks(monkeypatch) -> list[str]:
    """The streams that the rounds have examined."""
    seen, find_surplus = list[str](), retention_rounds.find_surplus

    async def counted(context, policy, stream, before_us):
        seen.append(stream.stream_id)
        return await find_surplus(context, policy, stream, before_us)

    monkeypatch.setattr(retention_rounds, "find_surplus", counted)
    return seen


async def first_after_round(store) -> int:
    await store.retention.enforce()
    return (await store.streams.read("s", count=1))[0].version


async def process(store, name: str, count: int) -> None:
    while count:
        batch = await store.subscriptions.pull(name, count, 0, "worker")
        assert batch
        await store.subscriptions.ack_leases(name, [each.lease for each in batch])
        count -= len(batch)


async def subscribe(store, name: str = "w") -> None:
    await store.subscriptions.create("stream", "s", name, max_in_flight=200)


ENDINGS = {
    "caught up": lambda store: process(store, "w", 160),
    "past the old events": lambda store: process(store, "w", 150),
    "deleted": lambda store: store.subscriptions.unsubscribe("w"),
    "reset": lambda store: store.subscriptions.reset("w", store._context.memory.state.position),
    "selects another stream": lambda store: store.subscriptions.update("w", selector="other"),
}


@pytest.mark.parametrize("ending", ENDINGS)
async def test_the_next_round_removes_what_a_subscription_no_longer_needs(store, ending):
    await subscribe(store)
    assert await first_after_round(store) == 0
    await ENDINGS[ending](store)
    assert await first_after_round(store) == 150


async def test_a_held_stream_is_examined_again_only_when_enough_can_go(store, looks):
    for name in ("w", "faster"):
        await subscribe(store, name)
    for _ in range(9):
        assert await first_after_round(store) == 0
        await process(store, "w", 1)
        await process(store, "faster", 12)
    assert await first_after_round(store) == 0
    assert looks == ["s"]
    await process(store, "w", 1)
    assert await first_after_round(store) == 10


async def test_a_subscription_of_one_type_need_not_pass_the_other_events(store):
    await store.subscriptions.create("event_type", ["late"], "w")
    await store.streams.append("s", ANY_VERSION, [NewEvent("late", {})])
    (event,) = await store.subscriptions.pull("w", 1, 0, "worker")
    await store.streams.append("s", ANY_VERSION, events(500))
    before = await first_after_round(store)
    assert before <= 160
    await store.subscriptions.ack_leases("w", [event.lease])
    assert await first_after_round(store) == 651


async def test_the_end_of_a_replay_ends_its_hold(store):
    await subscribe(store)
    (event,) = await store.subscriptions.pull("w", 1, 0, "worker")
    await store.subscriptions.update("w", ordered=False)
    await store.subscriptions.nack("w", [event.lease], "park")
    await process(store, "w", 159)
    await store.subscriptions.replay_parked("w")
    assert await first_after_round(store) == 0
    await process(store, "w", 1)
    assert await first_after_round(store) == 150


async def test_a_policy_that_is_set_again_removes_what_it_says(store):
    await subscribe(store)
    assert await first_after_round(store) == 0
    await process(store, "w", 3)
    plan = await store.retention.set("s", max_count=10)
    assert (plan.events, plan.events_now) == (150, 3)
    assert await first_after_round(store) == 3


async def test_a_plan_names_every_reason_of_one_stream(store):
    await subscribe(store)
    await store.snapshots.save("s", 99, {})
    _, findings = await store.retention.explain("s")
    assert [each.subject for each in findings] == ["main/snapshot/aggregate", "main/subscription/w"]
