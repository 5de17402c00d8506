"""The sensors that share a stream wait, fire and end by themselves, and records behave as one sensor."""

from __future__ import annotations

import pytest

from shoal.features.alarms import evaluation, roll_calls
from shoal.features.alarms.rules import MuteRule
from shoal.model.descriptions.overrides import OverrideChange
from tests.integration.alarms.sensors.test_each_detector import LEAK, shop  # noqa: F401 - a fixture
from tests.integration.alarms.test_backlogs import deliver, states
from tests.support.fixtures.alarms import HOT, surveyed

# ruff: noqa: F811 - the imported fixture is an argument of a test


async def rounds(shop, count, sensors, key="id", field="celsius", pause_s=30):
    """Let each sensor send its value `count` times, and return what is told."""
    told = []
    for _ in range(count):
        for name, value in sensors.items():
            told += await shop.send(wait_s=pause_s / len(sensors), **{key: name, field: value})
    return told


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("key", "field"), [("id", "celsius"), ("name", "celsius"), ("tag", "v"), ("id", "v")]
)
async def test_each_sensor_waits_and_is_told_and_the_last_one_ends_the_incident(shop, restarts, key, field):
    await shop.node.set(HOT | {"field": field}, 100)
    for count, values, told in [
        (3, (20, 20), []),
        (3, (20, 40), []),
        (2, (20, 40), [f"firing: {field} in mill ({key} 54) is 40, above 30"]),
        (5, (41, 40), [f"firing: {field} in mill ({key} 11) is 41, above 30"]),
        (2, (41, 20), []),
        (1, (20, 20), [f"over: {field} in mill ({key} 11) is 20"]),
    ]:
        if restarts:
            await shop.restart()
        assert await rounds(shop, count, dict(zip((11, 54), values, strict=True)), key, field) == told


@pytest.mark.parametrize("key", ["id", "name", "device"])
@pytest.mark.parametrize("field", ["water_leak", "flood"])
@pytest.mark.parametrize("earlier", [0, 1, 200])
async def test_the_first_message_of_a_dry_room_is_no_all_clear_and_repeats_nothing(shop, key, field, earlier):
    await shop.node.set(LEAK)
    for _ in range(earlier):
        await shop.send(**{key: "cellar", field: False})
    assert await shop.send(**{key: "cellar", field: True}) == [f"firing: {field} in mill is wet"]
    assert await shop.send(**{key: "bath", field: False}) == []
    await shop.restart()
    assert await shop.send(**{key: "bath", field: False}) == []
    assert await shop.send(**{key: "cellar", field: False}) == [
        f"over: {field} in mill ({key} cellar) is dry"
    ]


async def test_a_rare_sensor_stays_apart_among_many_readings_of_another_and_in_a_hidden_stream(shop):
    await shop.node.set(HOT)
    await rounds(shop, 1, {"a": 20}, "device")
    await shop.node.store.descriptions.change_override("mill", OverrideChange(hidden=True))
    assert states(await rounds(shop, 1, {"b": 40}, "device")) == ["firing"]
    assert await rounds(shop, 150, {"a": 20}, "device", pause_s=0.1) == []
    await surveyed(shop.node, 1)
    await shop.restart()
    await surveyed(shop.node, 1)
    assert await rounds(shop, 2, {"a": 20}, "device") == []
    assert states(await rounds(shop, 1, {"b": 20}, "device")) == ["over"]


async def test_a_new_alarm_fires_for_a_sensor_that_was_not_the_last_to_report(shop):
    await rounds(shop, 3, {54: 40, 11: 20})
    await shop.node.set(HOT)
    assert await shop.node.after(1) == ["firing: celsius in mill (id 54) is 40, above 30"]


@pytest.mark.parametrize("restarts", [False, True])
async def test_an_absent_sensor_leaves_with_a_message_of_its_own_and_may_return(shop, restarts):
    await shop.node.set(HOT)
    await rounds(shop, 2, {11: 20, 54: 20})
    assert states(await rounds(shop, 4, {11: 20, 54: 40})) == ["firing"]
    told = []
    for _ in range(8):
        if restarts:
            await shop.restart()
        told += await rounds(shop, 1, {11: 20})
    last = "at 2027-01-01 00:02 UTC, when celsius in mill (id 54) was 40, above 30"
    assert told == [f"lost: id 54 in mill is lost: it was last heard {last}"]
    assert shop.alarm().firing == []
    assert states(await rounds(shop, 1, {54: 40})) == ["firing"]


async def test_a_receiver_that_was_away_makes_no_sensor_absent(shop):
    await shop.node.set(HOT)
    await rounds(shop, 2, {54: 20, 11: 20})
    assert states(await rounds(shop, 4, {54: 40, 11: 20})) == ["firing"]
    assert await shop.node.after(3_600) == []
    assert await rounds(shop, 3, {11: 20, 54: 40}) == []


async def test_a_detector_that_sends_only_changes_stays_in_its_incident(shop):
    await shop.node.set(LEAK)
    for wet in (True, False, True):
        await rounds(shop, 1, {"cellar": wet}, "device", "flood")
    assert await rounds(shop, 20, {"bath": False}, "device", "flood") == []


@pytest.mark.parametrize(
    ("values", "pause", "told"),
    [([40] * 3, 30, []), ([40] * 4, 2, ["firing"]), ([20, 40], 30, ["firing"]), ([40] * 9, 12, ["firing"])],
    ids=["a neighbour", "new and warm", "rare and warming", "slow and always warm"],
)
async def test_a_radio_that_is_heard_now_and_then_fires_only_with_some_proof(shop, values, pause, told):
    await shop.node.set(HOT, 150)
    heard = await rounds(shop, 4, {11: 20, 54: 20})
    for value in values:
        heard += await rounds(shop, 1, {13: value}, pause_s=1) + await rounds(shop, pause, {11: 20, 54: 20})
    assert states(heard) == told


async def test_a_false_decode_does_not_outlast_a_wait(shop):
    await shop.node.set(HOT, 60)
    await rounds(shop, 4, {11: 20, 54: 20})
    assert await rounds(shop, 1, {99: 85}) + await rounds(shop, 10, {11: 20, 54: 20}) == []


@pytest.mark.parametrize(
    ("field", "others"),
    [
        ("total", lambda n: {"id": n}),
        ("total", lambda n: {"id": n, "name": "abc"[n % 3], "device": f"till-{n % 2}", "model": "x"}),
        ("total", lambda n: {"id": n // 2}),
        ("celsius", lambda n: {"id": f"message-{n}"}),
        ("celsius", lambda n: {"name": "abc"[n // 10 % 3]}),
    ],
    ids=["orders", "orders from tills", "steps of orders", "messages", "recipes"],
)
async def test_records_end_each_others_incidents(shop, field, others):
    await shop.node.set(HOT | {"field": field})
    for n in range(40):
        told = await shop.send(wait_s=3_700, **{field: 40 if n % 2 else 20}, **others(n))
        assert (
            told
            == [f"firing: {field} in mill is 40, above 30" if n % 2 else f"over: {field} in mill is 20"][:n]
        )


async def test_the_mute_of_one_sensor_holds_back_no_other(shop):
    await shop.node.set(HOT)
    await rounds(shop, 2, {11: 20, 54: 20})
    await rounds(shop, 1, {11: 20, 54: 40})
    (part,) = shop.alarm().firing[0].parts
    assert (part.part, part.message) == ("celsius of id 54", "celsius in mill (id 54) is 40, above 30")
    await shop.node.alarms.mute("a", MuteRule(3_600_000, "mill", part.part))
    assert await rounds(shop, 1, {11: 41, 54: 40}) == ["firing: celsius in mill (id 11) is 41, above 30"]


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_frozen_sensor_is_noticed_beside_a_lively_one(shop, restarts):
    await shop.node.set({"kind": "unchanged", "field": "celsius"}, 300)
    told = []
    for at in range(15):
        if restarts:
            await shop.restart()
        told += await rounds(shop, 1, {11: at, 54: 5} | ({99: 85} if at == 3 else {}))
    assert told == ["firing: celsius in mill (id 54) is 5, and has not changed for 5 minutes"]
    assert await rounds(shop, 1, {54: 6}) == ["over: celsius in mill (id 54) is 6, so it has changed"]


async def test_a_backlog_tells_of_each_sensor(shop):
    await shop.node.set(HOT, 600)
    readings = [
        (at, {"id": name, "celsius": 40 if name <= at <= name + 20 else 20})
        for at in range(120)
        for name in (11, 54, 200)
    ]
    assert [each.partition(" was")[0] for each in await deliver(shop, readings, 50)] == [
        "past: celsius in oven (id 11)",
        "past: celsius in oven (id 54)",
    ]


async def test_a_second_device_is_told_apart_at_once_although_each_message_has_an_id(shop):
    await shop.node.set(HOT)
    await deliver(shop, [(0, {"id": n, "device": "a", "celsius": 20}) for n in range(400)], wait_s=0)
    assert states(await shop.send("oven", id=400, device="a", celsius=40)) == ["firing"]
    assert await shop.send("oven", id=401, device="b", celsius=20) == []


async def test_the_first_two_events_of_a_stream_may_come_together(shop):
    await shop.node.set(LEAK)
    both = [(0, {"id": 1, "water_leak": True}), (0, {"id": 2, "water_leak": False})]
    assert await deliver(shop, both) == ["firing: water_leak in oven (id 1) is wet"]


async def test_sensors_beyond_the_limit_are_counted_and_told_when_there_is_room(shop, monkeypatch):
    monkeypatch.setattr(evaluation, "MAX_FIRING_PARTS", 2)
    await shop.node.set(HOT)
    await rounds(shop, 1, dict.fromkeys("abc", 20), "tag")
    assert (await rounds(shop, 1, dict.fromkeys("abc", 40), "tag"))[2:] == ["firing: and 1 more: mill"]
    assert "firing: celsius in mill (tag c) is 40, above 30" in await rounds(shop, 1, {"a": 20}, "tag")


async def test_doors_that_rarely_report_are_told_apart(shop):
    await shop.node.set({"kind": "value", "field": "state", "equals": "open"})
    moves = [(1, "closed"), (2, "open"), (1, "open"), (1, "closed")]
    told = [each for name, state in moves for each in await shop.send(id=name, state=state)]
    assert states(told) == ["firing", "firing"]


async def test_an_incident_outlasts_the_clearing_of_too_many_names(shop, monkeypatch):
    monkeypatch.setattr(roll_calls, "MAX_SUBJECTS", 2)
    await shop.node.set(HOT)
    await rounds(shop, 1, dict.fromkeys("abcdef", 20), "tag")
    assert states(await rounds(shop, 3, {"a": 40, "b": 20}, "tag")) == ["firing"]
    assert states(await rounds(shop, 1, {"a": 20}, "tag")) == ["over"]


async def test_a_mute_lets_no_all_clear_stand_for_a_sensor_that_is_lost(shop):
    await shop.node.set(HOT)
    await rounds(shop, 2, {11: 20, 54: 20})
    assert states(await rounds(shop, 4, {11: 40, 54: 40})) == ["firing", "firing"]
    await shop.node.alarms.mute("a", MuteRule(3_600_000))
    assert states(await rounds(shop, 8, {11: 40}) + await rounds(shop, 1, {11: 20})) == ["lost", "over"]
