"""Streams that wait for a failing event or a lost response, and subscriptions that wait for a consumer."""

from __future__ import annotations

import asyncio
import re
import shlex

import pytest
from click.testing import CliRunner

import shoal
from shoal.base.findings import one_per_cause
from shoal.errors import InvalidRequest, Timeout
from shoal.model.delivery import delivery, settlement
from shoal.model.delivery.stream_choice import StreamChoice
from shoal.node.node import Dependencies
from shoal.store.subscriptions import parked
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from shoal_host.arguments.options import Environment
from shoal_host.group import main
from tests.support.fixtures.consumers import append, leases, positions
from tests.support.fixtures.http_node import running_node
from tests.support.fixtures.levels import held_at
from tests.support.fixtures.nodes import opened, small

MINUTE_MS = 60_000
DAY_MS = 24 * 60 * MINUTE_MS


async def findings(store):
    return one_per_cause(await store.subscriptions.progress.findings(lambda *_: True))


async def follow(finding, verb, directory):
    """Run the command of the remedy that has this verb."""
    (line,) = re.findall(rf"`shoal (subscription {verb} [^`]*)`", finding.remedy)
    environment = Environment(connect=lambda _: shoal.open("main", directory))
    result = await asyncio.to_thread(CliRunner().invoke, main, shlex.split(line), obj=environment)
    assert result.exit_code == 0, result.output


def started(directory, clock):
    return opened(small(directory), dependencies=Dependencies(clock=clock))


async def work(store, clock, failing, handled):
    """Consume for a few rounds of retries. The events of the `failing` streams are nacked."""
    for _ in range(4):
        while batch := await store.subscriptions.pull("sub", 10):
            failed = set()
            for event in batch:
                if event.stream_id not in failing:
                    handled.setdefault(event.stream_id, []).append(event.version)
                    await store.subscriptions.ack_leases("sub", [event.lease])
                elif event.stream_id not in failed:
                    failed.add(event.stream_id)
                    await store.subscriptions.nack("sub", [event.lease])
        clock.advance(30_000)


@pytest.mark.parametrize("replay_rows", [5, 2], ids=["few streams", "more streams than a page of replays"])
async def test_streams_that_fail_for_good_hold_up_no_other_however_long_they_grow(monkeypatch, replay_rows):
    monkeypatch.setattr(delivery, "AHEAD_ITEMS", 20)
    monkeypatch.setattr(settlement, "SETTLED_AHEAD", 8)
    monkeypatch.setattr(parked, "REPLAY_ROWS", replay_rows)
    store = MemoryStore("main", clock := FakeClock())
    await store.subscriptions.create("all", None, "sub", max_in_flight=10)
    handled = {}
    for stream_id in "abcde":
        await append(store, *range(40), stream_id=stream_id)
    for _ in range(3):
        await work(store, clock, "abcd", handled)
    assert handled == {"e": [*range(40)]}
    await work(store, clock, "abc", handled)
    assert handled["d"] == [*range(40)]

    (finding,) = await findings(store)
    assert (finding.kind, finding.data["stream_id"], finding.data["version"]) == (
        "subscription-retrying",
        "a",
        0,
    )
    assert await store.subscriptions.skip_parked("sub", position=finding.data["position"]) == 1
    await work(store, clock, "", handled)
    assert handled == {"a": [*range(1, 40)]} | {each: [*range(40)] for each in "bcde"}
    assert await findings(store) == []


async def test_an_event_that_crashes_its_consumer_is_named_and_skipped_after_a_restart(tmp_path):
    async with started(tmp_path, clock := FakeClock()) as node:
        store = node.store("main")
        await append(store, 1, 2, stream_id="order-7")
        await store.subscriptions.create("all", None, "sub")
        for attempt in range(15):
            assert positions(await store.subscriptions.pull("sub", 9, 0, f"run-{attempt}")) == [1, 2]
            clock.advance(31_000)
        (finding,) = await findings(store)
    assert "order-7@0" in finding.what
    await follow(finding, "skip", tmp_path)
    async with started(tmp_path, clock) as node:
        assert positions(await node.store("main").subscriptions.pull("sub")) == [2]


async def test_a_failing_event_stops_going_alone_once_a_new_leader_has_delivered_it(tmp_path):
    for _ in range(2):
        async with started(tmp_path, FakeClock()) as node:
            store = node.store("main")
            await store.subscriptions.create("all", None, "sub", backoff_ms=[])
            await append(store, 1, stream_id=f"s{store.head}")
            await store.subscriptions.nack("sub", leases(await store.subscriptions.pull("sub", 1)))
            pulled = [*await store.subscriptions.pull("sub"), *await store.subscriptions.pull("sub")]
            assert sorted(positions(pulled)) == [*range(1, store.head + 1)]


@pytest.mark.parametrize("ordered", [True, False])
async def test_an_ack_by_position_leaves_the_events_that_the_program_got_before_its_restart(
    tmp_path, ordered
):
    async with running_node(tmp_path) as node, shoal.connect(node.url) as restarted:
        for stream_id in "abcd":
            await node.append(stream_id, 1)
        async with shoal.connect(node.url) as crashed:
            await crashed.subscriptions.create("all", None, "sub", ordered=ordered)
            assert positions(await crashed.subscriptions.pull("sub", 2)) == [1, 2]
        subscriptions = restarted.subscriptions
        assert [positions(await subscriptions.pull("sub", 1)) for _ in range(2)] == [[3], [4]]
        for _ in range(2):
            assert await subscriptions.ack_through("sub", 4) == 0
        await subscriptions.leave("sub", "default")
        assert positions(await subscriptions.pull("sub")) == [1, 2]
        assert await subscriptions.ack_through("sub", 2) == 4


async def test_a_stream_continues_over_http_only_for_a_pull_that_has_got_the_last_response(tmp_path):
    async def pull(received=None):
        headers = {"Shoal-Received": received["lease"]} if received else {}
        reply = await node.call("POST", "/v1/subscriptions/sub/pull", {"count": 1}, headers=headers)
        return reply.json["events"]

    async with running_node(tmp_path) as node, shoal.connect(node.url) as restarted:
        assert (await node.call("PUT", "/v1/subscriptions/sub", {"type": "all"})).json["ordered"]
        await node.append("s", 1, 2, 3, 4)
        (first,) = await pull()
        assert await pull() == []
        assert await restarted.subscriptions.pull("sub") == []
        (second,) = await pull(first)
        assert await pull(first) == []  # as if the response with the second event had been lost
        (third,) = await pull(second)
        assert [each["position"] for each in (first, second, third)] == [1, 2, 3]


@pytest.mark.parametrize("call", ["extend", "nack"])
async def test_a_stream_continues_after_a_refused_call_but_not_after_a_lost_one(tmp_path, monkeypatch, call):
    async def lose(*_):
        raise Timeout("the response was lost")

    async with running_node(tmp_path) as node, shoal.connect(node.url) as store:
        await store.subscriptions.create("all", None, "sub")
        await node.append("s", 1, 2, 3)
        held = await store.subscriptions.pull("sub", 1)
        with pytest.raises(InvalidRequest):
            await getattr(store.subscriptions, call)("sub", ["no lease"])
        assert positions(await store.subscriptions.pull("sub", 1)) == [2]
        monkeypatch.setattr(store.subscriptions, "_settle", lose)
        with pytest.raises(Timeout):
            await getattr(store.subscriptions, call)("sub", leases(held))
        assert await store.subscriptions.pull("sub", 1) == []


@pytest.mark.parametrize("header", ["Shoal-Request-Id", "Shoal-As-Of"])
async def test_a_program_that_sends_a_header_of_shoals_client_gets_todays_defaults(tmp_path, header):
    async with running_node(tmp_path) as node:
        created = await node.call("PUT", "/v1/subscriptions/sub", {"type": "all"}, headers={header: "999"})
        assert created.json["ordered"]


async def test_a_subscription_without_a_consumer_stalls_and_its_remedies_end_that(tmp_path):
    clock = FakeClock()

    async def after_restart(*steps_ms):
        async with started(tmp_path, clock) as node:
            found = []
            for step_ms in steps_ms:
                clock.advance(step_ms)
                found.append(await findings(node.store("main")))
            return found

    async with started(tmp_path, clock) as node:
        store = node.store("main")
        await store.subscriptions.create("stream", "other", "idle")
        await store.subscriptions.create("stream", "s", "the nightly job")
        await store.output_progress.restart("copy", StreamChoice(), 0)
        await append(store, 1)
    early, (finding,) = await after_restart(4 * MINUTE_MS, 2 * MINUTE_MS)
    assert (early, finding.kind, finding.subject) == ([], "subscription-stalled", "main/the nightly job")
    await follow(finding, "set", tmp_path)
    assert await after_restart(6 * DAY_MS) == [[]]
    early, (finding,) = await after_restart(DAY_MS // 2, DAY_MS)
    assert early == []
    await follow(finding, "delete", tmp_path)
    assert await after_restart(30 * DAY_MS) == [[]]


async def test_below_level_10_a_stall_needs_a_consumer_and_no_pause_can_be_stored(tmp_path):
    with held_at(9):
        async with started(tmp_path, clock := FakeClock()) as node:
            store = node.store("main")
            await store.subscriptions.create("all", None, "sub")
            await append(store, 1)
            clock.advance(DAY_MS)
            assert await findings(store) == []
            for _ in range(16):
                await store.subscriptions.pull("sub")
                clock.advance(20_000)
            (finding,) = await findings(store)
            assert finding.kind == "subscription-stalled"
            assert "stall_after_ms" not in finding.remedy
            with pytest.raises(InvalidRequest, match="shoal cluster confirm"):
                await store.subscriptions.update("sub", stall_after_ms=DAY_MS)
            with pytest.raises(InvalidRequest, match="shoal cluster confirm"):
                await store.subscriptions.create("all", None, "new", stall_after_ms=DAY_MS)


async def test_a_restart_brings_back_an_event_that_waited_for_its_retry_while_later_ones_were_settled(
    tmp_path,
):
    async with started(tmp_path, FakeClock()) as node:
        store = node.store("main")
        await store.subscriptions.create("all", None, "sub", strategy="by_stream")
        for stream_id in "aab":
            await append(store, 1, stream_id=stream_id)
        await store.subscriptions.nack("sub", leases(await store.subscriptions.pull("sub", 1, 0, "first")))
        passing = await store.subscriptions.pull("sub", 9, 0, "second")
        assert positions(passing) == [3]
        assert await store.subscriptions.ack_leases("sub", leases(passing)) == 0
    async with started(tmp_path, FakeClock()) as node:
        handled = {}
        await work(node.store("main"), FakeClock(), "", handled)
        assert handled == {"a": [0, 1]}
