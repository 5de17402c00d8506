"""Tests what a new definition does to the progress of an output."""

from __future__ import annotations

import pytest

from shoal.store.pipeline import lanes
from shoal.store.pipeline.context import StoreContext
from shoal.store.pipeline.decider import Decider
from shoal.store.subscriptions import output_progress
from tests.integration.connectors.test_output_engine import PROGRESS, target  # noqa: F401 - a fixture
from tests.support.fakes.output_target import set_output, until_status
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio(loop_scope="module")

SAME, OTHER = "shoal+http://new-key@127.0.0.1:1", "shoal+http://127.0.0.1:2"


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("first", "url", "second", "sent", "said"),
    [
        ("now", OTHER, {"start": "now"}, ["waits"], "continues after position 2"),
        ("beginning", OTHER, {"start": "now"}, ["waits"], "gets no earlier events"),
        ("beginning", OTHER, {"start": "now", "stream_pattern": "a"}, ["waits"], "after position 2"),
        ("beginning", SAME, {"start": "now"}, ["waits"], "skips no waiting event"),
        ("beginning", SAME, {}, ["waits"], "continues after position 2"),
        ("beginning", OTHER, {}, ["old", "sent", "waits"], "destination changed"),
        ("now", SAME, {}, ["old", "sent", "waits"], "sends all events again"),
        ("now", SAME, {"start": "now", "stream_pattern": "a"}, ["waits"], "continues after position 2"),
    ],
)
async def test_a_change_skips_no_waiting_event_and_says_what_it_did(
    server,
    target,  # noqa: F811 - the fixture
    first,
    url,
    second,
    sent,
    said,
):
    await server.append("a", "old")
    await set_output(server, start=first)
    await server.append("a", "sent")
    await until_status(server, lag=0, last_change=None)
    target.failure = OSError()
    await server.append("a", "waits")
    status = (await server.call("PUT", "/v1/outputs/out", {"url": url, **second})).json["status"]
    assert said in status["last_change"]
    assert status["lag"] == len(sent)
    target.received, target.failure = [], None
    await until_status(server, lag=0)
    assert target.received == sent


async def test_a_new_target_is_not_taken_for_a_restored_one_and_parked_events_remain(server, target):  # noqa: F811
    target.named, target.id = {1}, "first"
    await server.append("a", 1, 2)
    await set_output(server)
    await until_status(server, lag=0, parked=1)
    target.named, target.id = set(), "second"
    await set_output(server, OTHER, start="now")
    assert "replay out" in (await until_status(server, state="running", parked=1))["last_change"]
    await server.call("POST", f"{PROGRESS}/parked/replay")
    await until_status(server, lag=0, parked=0)
    assert target.received == [2, 1]


async def test_a_target_that_was_set_from_now_gets_the_earlier_events_on_request(server, target):  # noqa: F811
    await server.append("a", 1)
    await set_output(server)
    await until_status(server, lag=0, transferred=1)
    await set_output(server, OTHER, start="now")
    await until_status(server, state="running", transferred=0)
    await set_output(server, OTHER, start="beginning")
    await until_status(server, lag=0, transferred=1)


@pytest.mark.parametrize("change", [{"stream_pattern": "m*"}, {"url": OTHER}])
async def test_a_changed_output_holds_its_waiting_events_after_every_entry(
    server,
    target,  # noqa: F811 - the fixture
    monkeypatch,
    change,
):
    target.failure = OSError()
    await server.append("meter", 1, 2)
    await set_output(server)
    decide, missing = Decider.decide, []

    def checking(decider, *arguments, **options):
        decide(decider, *arguments, **options)
        missing.append(not any("$output:out" in each.subscriptions for each in decider.stores.values()))

    monkeypatch.setattr(Decider, "decide", checking)
    # No entry has two commands, as if a crash or a full entry had parted them.
    monkeypatch.setattr(lanes, "ENTRY_COMMANDS", 1)
    await set_output(server, **change)
    assert missing
    assert not any(missing)


async def test_a_removal_just_before_a_wider_pattern_applies_causes_a_warning(server, target, monkeypatch):  # noqa: F811
    await server.append("meter", 1, 2)
    await set_output(server, stream_pattern="other")
    restart = output_progress.OutputProgress.restart

    async def late(*arguments):
        await server.call(
            "POST", "/v1/streams/meter/scavenge", {"keep_versions": 1, "require_snapshot": False}
        )
        await restart(*arguments)

    monkeypatch.setattr(output_progress.OutputProgress, "restart", late)
    await set_output(server, stream_pattern="m*")
    assert "'meter'" in str((await until_status(server, lag=0))["warnings"])
    assert target.received == [2]


async def test_the_time_limit_reaches_the_subscription_and_disturbs_no_progress(server, target):  # noqa: F811
    async def limit_after(**fields):
        await set_output(server, **fields)
        return (await server.call("GET", PROGRESS)).json["retention_hold_max_ms"]

    target.named = {1}
    await server.append("a", 1, 2)
    assert await limit_after(retention_hold_max_ms=5_000) == 5_000
    await until_status(server, lag=0, parked=1)
    for limit_ms in (9_000, None, 7_000):
        assert await limit_after(retention_hold_max_ms=limit_ms) == limit_ms
        await until_status(server, lag=0, parked=1, state="running", transferred=0)
    # The first pattern keeps the subscription, and the second makes a new one.
    for pattern in ("c", "b"):
        assert await limit_after(retention_hold_max_ms=7_000, stream_pattern=pattern) == 7_000
    assert await limit_after(stream_pattern="b") is None
    assert target.received == [2]
    zero = {"url": OTHER, "retention_hold_max_ms": 0}
    assert (await server.call("PUT", "/v1/outputs/out", zero)).status == 400


async def test_only_an_output_with_a_time_limit_lets_its_waiting_events_go(server, target, monkeypatch):  # noqa: F811
    async def removed():
        cut = {"keep_versions": 1, "require_snapshot": False}
        await server.append("other", 0)  # Only the time until the store's latest event counts.
        return (await server.call("POST", "/v1/streams/a/scavenge", cut)).json["events"]

    monkeypatch.setattr(StoreContext, "steady_us", lambda context: context.memory.state.epoch_us)
    target.failure = OSError()
    await server.append("a", 1, 2, 3)
    await set_output(server, retention_hold_max_ms=1)
    await set_output(server)
    assert await removed() == 0
    await set_output(server, retention_hold_max_ms=1)
    await eventually(removed)
    await until_status(server, lost=2)
