"""A retired sensor lets go of its alarms, and no other sensor does."""

from __future__ import annotations

import msgspec
import pytest

from shoal.model.descriptions.overrides import OverrideChange
from shoal.model.descriptions.types import StreamDescription
from shoal.testing.clock import FakeClock
from tests.support.fixtures.alarms import HOT, report, stepped, with_inputs

QUIET = {"kind": "silent", "stream": "*"}
WARM = [{"celsius": 40}] * 6
FIRES = "firing: celsius in oven is 40, above 30"
RETIRED = "over: oven is hidden and silent, so it is no longer watched"


@pytest.fixture
async def node(tmp_path):
    async with stepped(tmp_path, FakeClock()) as made:
        yield made


async def change(node, stream, **settings):
    await node.store.descriptions.change_override(stream, msgspec.convert(settings, OverrideChange))


async def announce(node, *descriptions):
    await node.store.descriptions.replace("home", {"devices": descriptions})


async def told(node, after_s=3):
    found = await node.after(after_s)
    if sensors := node.alarms.get("a")._sensors:
        await sensors.survey()
    return found + await node.after()


async def test_a_hidden_sensor_fires_while_it_reports_and_ends_when_it_is_silent(node):
    await report(node, "oven", WARM)
    await change(node, "oven", hidden=True)
    await node.set(HOT)
    assert await told(node) == [FIRES]
    assert await told(node, 200) == []
    assert await told(node, 10) == [RETIRED]
    await node.add("oven", 40)
    assert await told(node) == [FIRES]


async def test_a_retired_sensor_stays_quiet_after_a_restart_until_it_is_shown_again(tmp_path):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await report(node, "oven", WARM)
        await node.set(HOT)
        assert await told(node, 600) == [FIRES]
        await change(node, "oven", hidden=True)
        assert await told(node) == [RETIRED]
    async with stepped(tmp_path, clock) as node:
        assert await told(node) == await told(node, 600) == []
        await change(node, "oven", hidden=False)
        assert await told(node) == [FIRES]


async def test_a_sensor_that_was_removed_fires_until_it_is_hidden(node):
    await announce(node, StreamDescription("oven", "Bakery"))
    await report(node, "oven", WARM)
    await node.set(HOT)
    assert len(await told(node)) == 1
    await announce(node)
    assert await told(node) == []
    await change(node, "oven", hidden=True)
    assert await told(node) == [
        "over: oven is hidden and was removed from the announced sensors, so it is no longer watched"
    ]


@pytest.mark.parametrize(("condition", "for_s"), [(HOT, 0), (QUIET, 300)])
async def test_a_successor_ends_the_incident_once_it_reports(tmp_path, condition, for_s):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await report(node, "oven", WARM)
        await node.set(condition, for_s)
        assert len(await told(node, 300)) == 1
        await announce(node, StreamDescription("stove", continues="oven"))
        assert await told(node) == []
        await node.add("stove", 20)
        assert await told(node) == ["over: oven is continued by stove, which this alarm watches"]
    async with stepped(tmp_path, clock) as node:
        assert await told(node) == await told(node) == []


@pytest.mark.parametrize(("condition", "for_s"), [(HOT, 0), (QUIET, 300)])
@pytest.mark.parametrize(("stream", "hidden"), [("oven", True), ("ov*", False)])
async def test_a_chosen_sensor_and_one_whose_successor_is_not_watched_keep_firing(
    node, condition, for_s, stream, hidden
):
    await report(node, "oven", WARM)
    await node.set(condition | {"stream": stream}, for_s)
    assert len(await told(node, 300)) == 1
    await change(node, "oven", hidden=hidden)
    await announce(node, StreamDescription("stove", continues="oven"))
    await node.add("stove", 20)
    assert [each.partition(":")[0] for each in await told(node, 600)] == ["lost"] * (condition is HOT)
    assert len(node.alarms.get("a").view().firing) == 1


async def test_a_silent_alarm_lets_go_of_a_hidden_stream_at_once_even_if_it_has_flapped(node):
    await node.add("oven", 20)
    await node.set(QUIET, 60)
    assert len(await told(node, 60)) == 1
    await node.add("oven", 20)
    assert len(await told(node, 60)) == 2
    await change(node, "oven", hidden=True)
    assert await told(node) == [RETIRED]
    await change(node, "oven", hidden=False)
    assert await told(node) == ["firing: oven has had no event for 1 minute"]


async def test_a_hidden_stream_that_sends_only_other_types_is_not_retired(node):
    await node.add("oven", 20)
    await change(node, "oven", hidden=True)
    await node.set(QUIET | {"types": ["read"]}, 60)
    await told(node, 50)
    await node.add("oven", 0, kind="booted")
    assert await told(node, 10) == ["firing: oven has had no read event for 1 minute"]


async def test_a_disconnected_input_retires_no_hidden_sensor(tmp_path):
    async with with_inputs(tmp_path, FakeClock()) as (node, home, _):
        home.succeeded()
        await report(node, "home/oven", WARM, topic="oven")
        await change(node, "home/oven", hidden=True)
        await node.set(HOT)
        assert len(await told(node)) == 1
        home.failed("refused")
        assert await told(node, 3_600) == []


async def test_a_hidden_probe_that_keeps_sending_its_failure_is_not_retired(node):
    await report(node, "oven")
    await change(node, "oven", hidden=True)
    await node.set({"kind": "value", "field": "celsius", "below": 3})
    found = []
    for _ in range(20):
        await node.add("oven", -127)
        found += await told(node, 60)
    assert found == [
        "firing: celsius in oven is -127, below 3, but the sensor has failed (a code for no value)"
    ]


@pytest.mark.parametrize(("condition", "for_s"), [(HOT, 0), (QUIET | {"stream": "*ove*"}, 300)])
async def test_a_device_that_has_taken_a_former_name_is_not_retired(node, condition, for_s):
    await report(node, "oven", WARM)
    await announce(
        node, StreamDescription("stove", continues="oven"), StreamDescription("oven", device="new")
    )
    await node.set(condition, for_s)
    found = []
    for _ in range(6):
        await node.add("stove", 20)
        found += await told(node, 100)
    assert [each.partition(":")[0] for each in found] == ["firing"] + ["lost"] * (condition is HOT)
    await change(node, "stove", continues="oven")
    assert await told(node) == ["over: oven is continued by stove, which this alarm watches"]
