"""In a `silent` alarm, the streams behind a disconnected input share one incident."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from shoal.features.connectors.mqtt.packets import Message
from shoal.testing.clock import FakeClock
from tests.support.fixtures.alarms import GOOD, report, with_inputs

QUIET = {"kind": "silent", "stream": "*"}
SHARED = "firing: home/a has had no event for 10 minutes, because input home was disconnected"
BACK = "over: input home is connected again"


async def send(node, *streams):
    for stream in streams:
        await report(node, stream, [GOOD], topic=stream.partition("/")[2])


async def begin_outage(node, home, condition=QUIET):
    home.succeeded()
    for stream in ("home/a", "home/b", "home/c"):
        await send(node, stream)
        await node.set(condition, 600)
        assert await node.after(100) == []
    home.failed("refused")
    assert await node.after(299) == []


@pytest.fixture
async def inputs(tmp_path):
    async with with_inputs(tmp_path, FakeClock()) as made:
        yield made


async def test_an_outage_is_told_once_and_on_time_and_ends_when_all_report(inputs):
    node, home, _ = inputs
    await begin_outage(node, home)
    assert await node.after(1) == [SHARED]
    assert await node.after(3_600) == []
    (firing,) = node.alarms.get("a").view().firing
    assert (firing.subject, firing.latest[:22]) == ("input home", "home/a and 2 more have")
    home.succeeded()
    await send(node, "home/a", "home/b")
    assert await node.after(60) == []
    await send(node, "home/c")
    assert await node.after() == [BACK]


async def test_a_sensor_that_died_in_the_outage_is_named_even_if_the_input_flaps(inputs):
    node, home, _ = inputs
    await begin_outage(node, home)
    assert await node.after(3_600) == [SHARED.replace("home/a has", "home/a and 2 more have")]
    found = []
    for _ in range(3):
        home.succeeded()
        await send(node, "home/a", "home/b")
        found.append(await node.after(200))
        home.failed("refused")
        assert await node.after(10) == []
    assert found == [[], [], ["firing: home/c has had no event for 10 minutes", BACK]]


async def test_other_streams_keep_their_own_incidents(inputs):
    node, home, shed = inputs
    shed.succeeded()
    await send(node, "shed/a")
    await node.add("wired", 20)
    await begin_outage(node, home)
    assert sorted(await node.after(1)) == [
        SHARED,
        "firing: shed/a has had no event for 10 minutes",
        "firing: wired has had no event for 10 minutes",
    ]
    shed.failed("refused")
    assert await node.after(600) == []


async def test_an_alarm_for_one_stream_keeps_that_stream_as_its_subject(inputs):
    node, home, _ = inputs
    await begin_outage(node, home, QUIET | {"stream": "home/a"})
    assert await node.after(1) == ["firing: home/a has had no event for 10 minutes"]


@pytest.mark.parametrize("connects_at_once", [False, True])
async def test_the_next_leader_continues_the_incident(tmp_path, connects_at_once):
    clock = FakeClock()
    async with with_inputs(tmp_path, clock) as (node, home, _):
        await begin_outage(node, home)
        assert len(await node.after(3_600)) == 1
    async with with_inputs(tmp_path, clock) as (node, home, _):
        if connects_at_once:
            home.succeeded()
        assert await node.after(5) == []
        home.succeeded()
        assert await node.after(60) == []
        await send(node, "home/a", "home/b", "home/c")
        assert await node.after() == [BACK]


async def test_a_dead_bridge_keeps_its_incidents_while_the_broker_is_away_too(inputs):
    node, home, _ = inputs
    home.succeeded()
    await send(node, "home/zigbee2mqtt/a", "home/zigbee2mqtt/b")
    await node.set(QUIET, 600)
    await node.set({"kind": "problem", "warnings": True}, name="trouble")
    bridges = (await node.connectors.get("input", "home").connector()).bridges
    bridges.hear(Message(b"zigbee2mqtt/bridge/state", b"offline", 7))

    async def after_an_hour():
        node.clock.advance(3_600_000)
        node.found["n1"] = await node.connectors.findings()
        return await node.after(5)

    silence, problem = sorted(await after_an_hour())
    assert "because Zigbee2MQTT (zigbee2mqtt) at 127.0.0.1:1883 was disconnected" in silence
    assert "is offline" in problem
    home.failed("refused")
    (news,) = await after_an_hour()
    assert news.startswith("firing: input home is failing")


async def test_the_grace_after_a_crash_does_not_end_the_incident(inputs):
    node, home, _ = inputs
    await begin_outage(node, home)
    assert await node.after(1) == [SHARED]
    node.alarms.get("a")._probe._outages = SimpleNamespace(grace_left_ms=lambda *_: 600_000)
    assert await node.after(60) == []
