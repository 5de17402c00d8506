"""A lost sensor is one finding, which only a usable reading ends, and which a disconnected input does not cause."""

from __future__ import annotations

from functools import reduce

import msgspec
import pytest

from shoal.base.findings import Finding
from shoal.features.alarms import value_probe
from shoal.features.alarms.rules import MuteRule
from shoal.model.descriptions.overrides import OverrideChange
from shoal.testing.clock import FakeClock
from tests.support.fixtures.alarms import GOOD, HOT, report, stepped, surveyed, with_inputs

COLD = {"kind": "value", "field": "celsius", "below": 3}


@pytest.fixture
async def node(tmp_path):
    async with stepped(tmp_path, FakeClock()) as made:
        yield made


async def override(node, stream, title="Freezer", **celsius):
    change = msgspec.convert({"title": title, "fields": {"celsius": celsius}}, OverrideChange)
    await node.store.descriptions.change_override(stream, change)


async def lost(node, after_s=1):
    return [each.data.get("stream", each.kind) for each in await surveyed(node, after_s)]


@pytest.mark.parametrize(
    "failure", [{"uptime": 1}, {"celsius": None}, {"celsius": "fault"}, {"celsius": -127}]
)
async def test_a_probe_that_died_long_before_the_alarms_were_set_is_one_finding(node, monkeypatch, failure):
    monkeypatch.setattr(value_probe, "SEARCHED_EVENTS", 20)
    await report(node, "probe", [GOOD] * 6 + [failure] * 40)
    await report(node, "other", [{"uptime": 1}] * 40)
    await override(node, "probe", valid=[-50, 50])
    await node.set(HOT)
    await node.set(HOT | {"above": 40}, name="b")
    assert await lost(node) == ["probe"]
    (finding,) = node.alarms.findings()
    assert finding.what.startswith("Freezer has had no usable reading of Temperature since")
    assert finding.data == {"store": "main", "stream": "probe", "title": "Freezer"}
    assert node.alarms.get("a").view().sensors.titles == {"probe": "Freezer"}
    await node.add("probe", 20)
    assert await lost(node) == []


async def test_a_loss_outlasts_its_readings_a_restart_and_another_limit(tmp_path):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await report(node, "probe", [GOOD] * 6 + [{"uptime": 1}] * 6)
        await node.set(HOT)
        assert await lost(node) == ["probe"]
        await node.store.streams.scavenge("probe", keep_versions=7, require_snapshot=False)
    async with stepped(tmp_path, clock) as node:
        assert await lost(node) == ["probe"]
        await node.set(COLD)
        assert await lost(node) == ["probe"]
        await node.set(HOT | {"field": "uptime"})
        assert await lost(node) == []


async def test_an_invalid_value_begins_an_incident_but_ends_none(node):
    await node.add("probe", 40)
    await override(node, "probe", valid=[-50, 50])
    await node.set(HOT)
    await node.set(COLD, name="b")
    await node.after(1)
    await node.add("probe", -127)
    assert await node.after(1) == [
        "firing: Temperature in Freezer is -127 °C, below 3 °C, but the sensor has failed (outside its valid range)"
    ]
    assert "probe" in await lost(node, 60)


@pytest.mark.parametrize(("wet", "equals", "word"), [(True, "true", "error"), ("ON", "ON", "unavailable")])
async def test_a_word_for_a_failure_does_not_end_an_alarming_state(tmp_path, wet, equals, word):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await report(node, "cellar", [{"leak": wet}])
        await node.set({"kind": "value", "field": "leak", "equals": equals})
        assert await lost(node) == ["alarm-firing"]
        await report(node, "cellar", [{"leak": word}])
        assert await node.after(1) == []
    async with stepped(tmp_path, clock) as node:
        await node.alarms.get("a")._sensors.survey()
        assert await node.after(1) == []


async def test_an_ignored_period_is_no_loss(node):
    now_us = node.clock.wall().epoch_us
    await report(node, "probe", [GOOD] * 20)
    await override(node, "probe", ignore=[[now_us - 600 * 10**6, now_us]])
    await node.set(HOT)
    assert await lost(node) == []
    assert await lost(node, 210) == ["probe"]


async def test_each_of_many_lost_sensors_is_a_finding(node):
    for number in range(25):
        await report(node, f"room-{number}")
    await node.add("relay", {"inner": 40})
    assert (await node.set(HOT)).sensors.count == 25
    of_relay, *rooms = await lost(node, 300)
    assert (of_relay, len(rooms)) == ("alarm-blind", 25)


@pytest.mark.sampled
@pytest.mark.parametrize("value", [20, False])
async def test_a_disconnected_input_neither_causes_nor_ends_a_loss(tmp_path, value):
    clock, others = FakeClock(), ["home/dead", "home/http", "shed/a"]
    async with with_inputs(tmp_path, clock) as (node, home, shed):
        home.succeeded()
        shed.succeeded()
        await report(node, "home/dead", [{"celsius": value}] * 6 + [{"uptime": 1}] * 6, topic="dead")
        for stream, topic in (("home/a", "a"), ("shed/a", "a"), ("home/http", None)):
            await report(node, stream, topic=topic)
        await node.set(HOT)
        assert await lost(node) == ["home/dead"]
        home.failed("refused")
        assert await lost(node, 3_600) == others
    async with with_inputs(tmp_path, clock) as (node, home, _):
        assert await lost(node, 3_600) == others
        home.succeeded()
        assert await lost(node, 200) == others
        assert await lost(node, 10) == ["home/a", *others]


async def test_a_flapping_input_does_not_hide_a_dead_sensor(tmp_path):
    async with with_inputs(tmp_path, FakeClock()) as (node, home, _):
        await report(node, "home/a", topic="a")
        await node.set(HOT)
        for _ in range(4):
            home.failed("refused")
            assert await lost(node, 600) == []
            home.succeeded()
            found = await lost(node, 60)
        assert found == ["home/a"]


async def test_the_incidents_of_an_earlier_release_continue(tmp_path):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await report(node, "old oven")
        for name in "ab":
            await node.set(HOT, name=name)
            what = f"alarm {name} has lost old oven"
            node.found["n1"].append(
                Finding("alarm-sensor-lost", "warning", what, "", f"main/{name} old oven")
            )
        await node.set({"kind": "problem", "warnings": True}, name="trouble")
        assert len(await node.after(600)) == 2
    async with stepped(tmp_path, clock) as node:
        await node.alarms.get("a")._sensors.survey()
        node.found["n1"] = [*node.alarms.findings()]
        assert await node.after(600) == []


async def test_a_lost_sensor_does_not_hide_that_another_has_never_had_a_number(node):
    await report(node, "attic")
    await report(node, "never", [{"celsius": None}])
    await node.set(HOT)
    assert await lost(node, 300) == ["alarm-blind", "attic"]


async def test_two_dead_topics_of_one_server_are_both_named(node):
    for name in "ab":
        await node.set(HOT, name=name)
        node.alarms.get(name)._outbox._queues[0].error = "refused"
    assert (await lost(node)).count("alarm-undelivered") == 2


@pytest.mark.parametrize(
    ("stream", "field", "failure"),
    [
        ("freezer", "celsius", -127),
        ("freezer", "DS18B20.Temperature", -127.0),
        ("freezer", "waterTemp", "-127.00"),
        ("freezer", "watertemp", -127),
        ("freezer", "t", -127),
        ("freezer", "value", -127),
        ("esp/temperature/freezer", "value", -127),
        ("esp/sensor/freezer_temperature/state", "value", -127),
    ],
)
async def test_a_failed_probe_ends_no_incident_and_is_lost_until_it_works(tmp_path, stream, field, failure):
    def data(value):
        return reduce(lambda inner, key: {key: inner}, reversed(field.split(".")), value)

    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await report(node, stream, [data(40)] * 6)
        await node.set(HOT | {"field": field})
        for minute in range(1, 6):
            clock.advance(59_000)
            await report(node, stream, [data(failure)])
            assert await lost(node) == ["alarm-firing", "alarm-blind" if minute < 4 else stream]
    async with stepped(tmp_path, clock) as node:
        assert await lost(node) == ["alarm-firing", stream]
        await report(node, stream, [data(20)])
        assert await lost(node) == []


@pytest.mark.parametrize(
    ("field", "value", "valid"),
    [
        ("rssi", -127, None),
        ("power", -127, None),
        ("grid_power", -127, None),
        ("celsius", -127.5, None),
        ("celsius", -127, [-200, 50]),
    ],
)
async def test_only_that_number_in_a_temperature_without_limits_is_a_failure(node, field, value, valid):
    await report(node, "probe", [{field: 40}])
    await override(node, "probe", valid=valid)
    await node.set(HOT | {"field": field})
    await report(node, "probe", [{field: value}])
    assert [each.partition(":")[0] for each in await node.after()] == ["firing", "over"]
    assert await lost(node, 600) == []


async def test_a_probe_that_fails_now_and_then_is_not_lost(node):
    await report(node, "probe")
    await node.set(HOT)
    for value in (-127, 20) * 15:
        await node.add("probe", value)
        assert "probe" not in await lost(node, 60)


PHONE, RELAY = "http://127.0.0.1/phone", "http://127.0.0.1/relay"


async def heard_by_targets(node, after_s):
    """Let time pass, and return the URL and the state of each notification that the alarms have queued."""
    node.clock.advance(after_s * 1_000)
    heard = []
    for alarm in node.alarms._alarms.values():
        await alarm._evaluate()
        if alarm._sensors:
            await alarm._sensors.survey()
            await alarm._evaluate()
        for target, url in enumerate(alarm.state.targets):
            for notice in alarm.state.waiting_for(target):
                heard.append((url, notice.state))
                alarm.state.delivered(target, notice)
        assert alarm.state.outbox == []
    await node.alarms.save()
    return sorted(heard)


async def test_each_target_hears_once_of_a_sensor_that_has_been_lost_for_five_minutes(tmp_path):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await report(node, "oven")
        await node.set(HOT, notify=[PHONE])
        await node.set(HOT | {"above": 50}, name="b", notify=[RELAY, PHONE])
        assert await heard_by_targets(node, 211) + await heard_by_targets(node, 290) == []
        assert await heard_by_targets(node, 10) == [(PHONE, "lost"), (RELAY, "lost")]
    async with stepped(tmp_path, clock) as node:
        assert await heard_by_targets(node, 0) + await heard_by_targets(node, 3_600) == []
        await report(node, "oven", [{"celsius": 20 + at} for at in range(6)])
        assert await heard_by_targets(node, 1) + await heard_by_targets(node, 600) == []
        assert await heard_by_targets(node, 10) == [(PHONE, "lost"), (RELAY, "lost")]


@pytest.mark.parametrize(("warnings", "told"), [(True, [RELAY]), (False, [PHONE, RELAY])])
async def test_a_target_that_a_problem_alarm_tells_is_spared(tmp_path, warnings, told):
    async with stepped(tmp_path, FakeClock()) as node:
        await report(node, "oven")
        await node.set(HOT, notify=[PHONE, RELAY])
        await node.set({"kind": "problem", "warnings": warnings}, name="trouble", notify=[PHONE])
        await heard_by_targets(node, 600)
        assert await heard_by_targets(node, 10) == [(url, "lost") for url in told]


async def test_a_mute_puts_off_the_message_about_a_loss(tmp_path):
    async with stepped(tmp_path, FakeClock()) as node:
        await report(node, "oven")
        await node.set(HOT, notify=[PHONE])
        await node.alarms.mute("a", MuteRule(3_600_000, "oven"))
        assert await heard_by_targets(node, 600) + await heard_by_targets(node, 600) == []
        assert await heard_by_targets(node, 3_000) == [(PHONE, "lost")]


async def test_the_five_minutes_begin_when_a_returned_input_is_no_excuse_any_more(tmp_path):
    async with with_inputs(tmp_path, FakeClock()) as (node, home, _):
        home.succeeded()
        await report(node, "home/a", topic="a")
        await node.set(HOT, notify=[PHONE])
        home.failed("refused")
        assert await heard_by_targets(node, 3_600) == []
        home.succeeded()
        assert await heard_by_targets(node, 210) + await heard_by_targets(node, 290) == []
        assert await heard_by_targets(node, 10) == [(PHONE, "lost")]


async def test_many_lost_sensors_push_no_incident_out_of_the_queue(tmp_path):
    async with stepped(tmp_path, FakeClock()) as node:
        await node.add("fire", 40)
        for number in range(220):
            await report(node, f"oven-{number}")
        await node.set(HOT, notify=[PHONE])
        alarm = node.alarms.get("a")
        for _ in range(8):
            node.clock.advance(600_000)
            await alarm._sensors.survey()
            await alarm._evaluate()
        heard = [state for _ in range(4) for _, state in await heard_by_targets(node, 1)]
        assert sorted(heard) == ["firing"] + ["lost"] * 220


async def test_a_sensor_that_returns_just_in_time_is_not_told_before_its_next_survey(tmp_path):
    async with stepped(tmp_path, FakeClock()) as node:
        await report(node, "oven")
        await node.set(HOT, notify=[PHONE])
        assert await heard_by_targets(node, 211) + await heard_by_targets(node, 290) == []
        await node.add("oven", 20)
        assert await heard_by_targets(node, 10) == []
