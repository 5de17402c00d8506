"""Tests for the behaviour that all outputs share, such as saving progress and surviving outages."""

from __future__ import annotations

import asyncio

import pytest
import pytest_asyncio

from shoal.base.silence import moved
from shoal.features.connectors import running_connector
from shoal.features.connectors.outputs import batches, engine
from shoal.features.connectors.outputs.target import Outage, Suspect, WrongSetup
from shoal.store.local import LocalStore
from tests.support.fakes.output_target import FakeTarget, set_output, until_status
from tests.support.fixtures.alarms import set_alarm, shown
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio(loop_scope="module")

PROGRESS = "/v1/subscriptions/%24output:out"
CUT = {"keep_versions": 1, "require_snapshot": False}


@pytest_asyncio.fixture(loop_scope="module")
async def target(server, monkeypatch):
    fake = FakeTarget()
    monkeypatch.setattr(engine, "create_target", lambda *_: fake)
    for name in ("FIRST_RETRY_S", "OUTAGE_RETRY_S", "SETUP_RETRY_S", "LINGER_S"):
        monkeypatch.setattr(engine, name, 0.001)
    yield fake
    await server.call("DELETE", "/v1/outputs/out")


async def test_a_backlog_is_sent_in_bounded_batches_without_a_new_event(server, target):
    for first in range(0, 2_500, 500):
        await server.append("a", *range(first, first + 500))
    await set_output(server)
    await until_status(server, lag=0, transferred=2_500, state="running")
    assert target.received == list(range(2_500))
    assert max(target.batches) == engine.BATCH_EVENTS


async def test_an_output_connects_again_when_its_store_begins_a_new_history(server, target, monkeypatch):
    """An MQTT input recognises the store's own messages by the history with which the output has connected."""
    origins = []
    monkeypatch.setattr(engine, "create_target", lambda _url, origin, *_: origins.append(origin) or target)
    await server.append("a", 1)
    await set_output(server)
    await until_status(server, lag=0, transferred=1)
    with monkeypatch.context() as patch:
        patch.setattr(LocalStore, "history", "another")
        await server.append("a", 2)
        await until_status(server, lag=0, transferred=2)
    assert (target.received, origins[-1].history) == ([1, 2], "another")


async def test_an_output_that_starts_now_gets_exactly_the_later_matching_events(server, target):
    await server.append("home-1", "old")
    await set_output(server, start="now", stream_pattern="home-*")
    await server.append("home-1", "new")
    await server.append("other", "other")
    await server.append("home-2", "newer")
    await until_status(server, lag=0, transferred=2)
    assert target.received == ["new", "newer"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "failure", [Outage("down"), ConnectionRefusedError(111, ""), WrongSetup("wrong key")]
)
async def test_a_long_failure_parks_nothing_and_is_logged_once(server, target, failure, caplog):
    target.failure = failure
    await server.append("a", *range(100))
    await set_output(server)
    await eventually(lambda: len(target.batches) > 30)
    await until_status(server, state="failing", lag=100, parked=0, last_success_at=None)
    target.failure = None
    await until_status(server, state="running", lag=0, parked=0)
    assert target.received == list(range(100))
    assert caplog.text.count("is failing") == 1
    assert max(target.batches[-5:]) > 1, "the batches grow again"


async def test_a_rule_that_refuses_everything_parks_nothing_and_keeps_the_order(server, target, monkeypatch):
    for module in (engine, batches):
        monkeypatch.setattr(module, "BATCH_EVENTS", 4)
    monkeypatch.setattr(engine, "IDLE_RETRIES", 10**6)
    monkeypatch.setattr("shoal.store.subscriptions.output_feed.CHECKPOINT_LAG_POSITIONS", 1)
    target.failure = Suspect("a rule")
    for first in range(0, 12, 2):
        await server.append("a", first, first + 1)
    await set_output(server)
    await eventually(lambda: len(target.batches) > 40)
    assert target.batches.count(4) == 3, "each event is offered once, and then only the first"
    await until_status(server, state="failing", lag=12, parked=0)
    target.failure = None
    await until_status(server, state="running", lag=0, parked=0, transferred=12)
    assert target.received == list(range(12))


async def test_a_target_that_hangs_is_reported_and_tried_again(server, target, monkeypatch):
    monkeypatch.setattr(engine, "SEND_S", 0.001)
    with monkeypatch.context() as hanging:
        hanging.setattr(target, "send", lambda _: asyncio.Event().wait())
        await server.append("a", 1)
        await set_output(server)
        await until_status(server, last_error="the server did not respond in time")
    await until_status(server, state="running", lag=0, transferred=1)


async def test_a_slow_target_gets_one_connection_and_whole_batches(server, target, monkeypatch):
    def slowly(call):
        async def slow_call(*arguments):
            for _ in range(100):
                await asyncio.sleep(0.01)
                moved()
            return await call(*arguments)

        return slow_call

    for limit, method in (("CONNECT_S", "connect"), ("SEND_S", "send")):
        monkeypatch.setattr(engine, limit, 0.5)
        monkeypatch.setattr(target, method, slowly(getattr(target, method)))
    for first in range(0, 1_500, 500):
        await server.append("a", *range(first, first + 500))
    await set_output(server)
    await until_status(server, lag=0, transferred=1_500, last_error=None)
    assert target.batches == [1_000, 500]


async def test_only_refused_events_are_parked_and_they_can_be_replayed_or_skipped(server, target):
    target.named, target.unnamed = {2, 3}, {7}
    await server.append("a", *range(10))
    await set_output(server)
    status = await until_status(server, lag=0, parked=3, transferred=7)
    assert target.received == [0, 1, 4, 5, 6, 8, 9]
    assert [each["reason"] for each in status["refusals"]] == ["2 is bad", "3 is bad", "some row is bad"]

    target.named, target.unnamed = {3}, set()
    assert (await server.call("POST", f"{PROGRESS}/parked/replay")).status == 200
    await until_status(server, parked=1, transferred=9)
    (left,) = (await server.call("GET", f"{PROGRESS}/parked")).json["events"]
    assert (left["data"], left["attempts"], left["replaying"]) == (3, 2, False)

    assert (await server.call("POST", f"{PROGRESS}/parked/skip")).status == 200
    await server.append("a", 10)
    await until_status(server, parked=0, lag=0, transferred=10)
    assert target.received[7:] == [2, 7, 10]


async def test_the_subscription_routes_neither_list_nor_change_the_progress(server, target):
    target.failure = Outage("down")
    await server.append("a", 1)
    await set_output(server)
    assert (await server.call("GET", "/v1/subscriptions")).json["subscriptions"] == []
    for method, path, body in (
        ("PUT", "", {"type": "all"}),
        ("PATCH", "", {"max_in_flight": 5}),
        ("POST", "/reset", {"to": "end"}),
        ("POST", "/pull", {}),
        ("POST", "/ack", {"position": 1}),
        ("DELETE", "", None),
    ):
        reply = await server.call(method, PROGRESS + path, body)
        assert "progress of the output 'out'" in reply.json["detail"], (method, path)
    await until_status(server, lag=1)


async def test_a_clients_subscription_with_the_same_name_is_left_alone(server, target, monkeypatch):
    monkeypatch.setattr(running_connector, "STATUS_S", 0.05)
    assert (await server.call("PUT", PROGRESS, {"type": "all"})).status == 201
    await set_output(server)
    assert "delete that subscription" in (await until_status(server, state="failing"))["last_error"]
    await server.call("DELETE", "/v1/outputs/out")
    assert (await server.call("POST", f"{PROGRESS}/pull", {})).status == 200


async def test_retention_waits_for_unsent_events_until_the_output_is_removed(server, target):
    target.failure = Outage("down")
    await server.append("a", *range(5))
    await set_output(server)
    held = (await server.call("POST", "/v1/streams/a/scavenge", CUT)).json
    assert (held["events"], held["held_by"]) == (0, ["$output:out"])
    await server.call("DELETE", "/v1/outputs/out")
    assert (await server.call("POST", "/v1/streams/a/scavenge", CUT)).json["events"] == 4


async def test_unsent_and_parked_events_that_are_removed_are_counted(server, target, caplog):
    target.named = {1}
    await server.append("a", 0, 1, 2)
    await set_output(server)
    await until_status(server, lag=0, parked=1)
    target.failure = Outage("down")
    await server.append("a", 3, 4, 5)
    await server.append("b", 6, 7)
    await server.call("POST", "/v1/streams/a/scavenge", CUT | {"force": True})
    await until_status(server, lost=3, parked=0, lag=3)
    assert "output 'out' loses 3 unsent events" in caplog.text
    assert (await server.call("DELETE", "/v1/streams/b?expected_version=9")).status == 409
    await server.call("DELETE", "/v1/streams/b?force=true")
    await until_status(server, lost=5, lag=1)
    target.failure = None
    await until_status(server, lost=5, lag=0)
    assert target.received == [0, 2, 5]

    await server.call("DELETE", "/v1/outputs/out")
    await set_output(server)
    await until_status(server, lost=0, lag=0)


async def test_new_credentials_keep_the_progress_and_a_wider_pattern_sends_only_the_further_streams(
    server, target
):
    await server.append("a", "before")
    await set_output(server, start="now", stream_pattern="a")
    await server.append("b", "b")
    await server.append("a", "a")
    await until_status(server, lag=0, transferred=1)
    await set_output(server, "shoal+http://new-key@127.0.0.1:1", start="now", stream_pattern="a")
    await until_status(server, state="running", lag=0, transferred=0)
    await set_output(server, "shoal+http://new-key@127.0.0.1:1", start="now")
    await until_status(server, lag=0, transferred=1)
    assert target.received == ["a", "b"]


@pytest.mark.slow
async def test_an_idle_output_writes_nothing(shared_node, server, target):
    async def entries():
        return (await shared_node.call("GET", "/v1/info")).json["node"]["commit_index"]

    await set_output(server, stream_pattern="a")
    await until_status(server, state="running")
    before = await entries()
    for _ in range(20):
        await server.append("other", 1)
        await until_status(server, lag=0)
    assert await entries() - before == 20


@pytest.mark.slow
async def test_a_lag_alarm_watches_an_output_by_its_name(server, target):
    target.failure = Outage("down")
    await set_output(server)
    await set_alarm(server, "late", {"kind": "lag", "subscription": "out", "above": 1})
    await shown(server, "late", "firing", empty=True)
    await server.append("a", 1, 2)
    assert "2 events behind" in str(await shown(server, "late", "firing"))
