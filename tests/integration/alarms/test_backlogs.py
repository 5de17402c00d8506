"""A backlog is judged in any order, and sends one message for each alarm and sensor."""

from __future__ import annotations

from random import Random

import msgspec
import pytest

from shoal.features.alarms.rules import MuteRule
from shoal.features.alarms.state import encode
from shoal.types import ANY_VERSION, NewEvent
from tests.integration.alarms.sensors.test_each_detector import LEAK, shop  # noqa: F401 - a fixture
from tests.support.fixtures.alarms import HOT
from tests.support.simulation.seeds import FIRST_SEED

# ruff: noqa: F811 - the imported fixture is an argument of a test

LONGEST = "from 2026-12-31 22:30 to 23:00 UTC"
ORDERS = {
    "oldest first": lambda readings: readings,
    "newest first": lambda readings: readings[::-1],
    "the present first": lambda readings: readings[-1:] + readings[:-1],
    "shuffled": lambda readings: Random(FIRST_SEED).sample(readings, len(readings)),
}


def hours(*hot, last=0):
    """Return (minutes ago, data) for three hours. The oven is hot in the given spans, and hottest in their middles."""

    def celsius(minute):
        return max((40 + min(since - minute, minute - until) for since, until in hot), default=0)

    return [
        (at, {"celsius": max(20, each) if (each := celsius(at)) >= 40 else 20})
        for at in range(180, last - 1, -1)
    ]


async def deliver(shop, readings, size=1_000, pause_s=0.5, wait_s=10):
    """Append the readings in batches of `size`, and return all that is told until `wait_s` later."""
    now_us = shop.clock.wall().epoch_us
    events = [NewEvent("read", data, occurred_at=now_us - round(ago * 60e6)) for ago, data in readings]
    told = []
    for at in range(0, len(events), size):
        await shop.node.store.streams.append("oven", ANY_VERSION, events[at : at + size])
        told += await shop.node.after(pause_s)
    for _ in range(wait_s):
        told += await shop.node.after(1)
    return told


def states(told):
    return [each.partition(":")[0] for each in told]


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("size", [7, 1_000])
@pytest.mark.parametrize("for_s", [0, 600])
async def test_two_thaws_that_are_over_are_one_message(shop, order, size, for_s):
    await shop.node.set(HOT, for_s)
    assert await deliver(shop, ORDERS[order](hours((150, 135), (90, 60))), size) == [
        f"past: celsius in oven was 55, above 30, {LONGEST}, and 1 more time. The readings came late"
    ]
    assert [each.since[11:16] for each in shop.alarm().past] == ["21:30", "22:30"]
    assert shop.alarm().firing == []
    await shop.restart()
    assert await deliver(shop, []) == []


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("size", [7, 1_000])
@pytest.mark.parametrize(("hot", "expected"), [([(90, 85)], []), ([(90, 60), (20, 0)], ["firing"])])
async def test_a_brief_thaw_is_none_and_one_that_lasts_fires(shop, order, size, hot, expected):
    await shop.node.set(HOT, 600)
    assert states(await deliver(shop, ORDERS[order](hours(*hot)), size)) == expected


@pytest.mark.parametrize("order", ORDERS)
async def test_an_incident_that_was_told_gets_only_its_all_clear(shop, order):
    await shop.node.set(HOT, 600)
    assert states(await deliver(shop, [(181, {"celsius": 40})])) == ["firing"]
    assert states(await deliver(shop, ORDERS[order](hours((180, 135), (90, 60))), 7)) == ["over"]


async def test_an_earlier_thaw_is_told_while_a_later_one_fires(shop):
    await shop.node.set(HOT)
    assert states(await deliver(shop, [(0, {"celsius": 40})])) == ["firing"]
    assert states(await deliver(shop, hours((180, 60), last=5))) == ["past"]


async def test_a_backlog_that_is_sent_again_is_not_told_again(shop):
    await shop.node.set(HOT, 600)
    assert states(await deliver(shop, hours((90, 60)))) == ["past"]
    assert await deliver(shop, hours((90, 60), last=1)) == []


async def test_readings_of_over_a_day_ago_are_judged_only_in_order(shop):
    await shop.node.set(HOT, 600)
    old = [(ago + 1_440, data) for ago, data in hours((90, 60), last=1)]
    assert await deliver(shop, old) == [
        f"past: celsius in oven was 55, above 30, {LONGEST.replace('12-31', '12-30')}. The readings came late"
    ]
    assert await deliver(shop, [(ago + 200, data) for ago, data in old]) == []


@pytest.mark.parametrize("days", [3, 400])
@pytest.mark.parametrize(("last", "expected"), [(20, ["past"]), (40, ["firing"])])
async def test_the_history_of_a_new_stream_fires_only_by_its_last_reading(shop, days, last, expected):
    await shop.node.set(HOT)
    history = [
        (days * 1_440 - 60 * hour, {"celsius": each}) for hour, each in enumerate([40, 20] * 3 + [last])
    ]
    assert states(await deliver(shop, history, size=2)) == expected


async def test_a_brief_spike_is_told_although_the_sensors_clock_is_years_behind(shop):
    await shop.node.set(HOT)
    assert states(await deliver(shop, [(2e6, {"celsius": 40}), (2e6 - 0.01, {"celsius": 20})])) == ["past"]


@pytest.mark.parametrize("ago", [60, 2e6])
async def test_a_sensor_whose_clock_is_behind_fires_although_it_keeps_sending(shop, ago):
    await shop.node.set(HOT)
    told = [
        each for _ in range(4) for each in await deliver(shop, [(ago, {"celsius": 40})], pause_s=1, wait_s=0)
    ]
    assert states(told) == ["firing"]


async def test_a_clock_that_was_set_back_causes_few_messages(shop):
    await shop.node.set(HOT)
    told = await deliver(shop, [(0, {"celsius": 20})])
    for minute in range(30):
        told += await deliver(shop, [(120, {"celsius": 40 - 20 * (minute % 2)})], wait_s=0, pause_s=60)
    assert states(told) == ["past"] * 4


async def test_a_leak_now_does_not_wait_for_the_backlog_of_another_detector(shop):
    await shop.node.set(LEAK)
    await deliver(shop, [(60, {"flood": True}), (59, {"flood": False})], wait_s=0)
    assert await shop.send("oven", water_leak=True) == ["firing: water_leak in oven is wet"]
    assert await deliver(shop, []) == [
        "past: flood in oven was wet, at 2026-12-31 23:00 UTC. The readings came late"
    ]


async def test_a_restart_before_the_message_loses_nothing(shop):
    await shop.node.set(HOT)
    await deliver(shop, hours((90, 60)), wait_s=0)
    # This incident saves the alarm's position, which lies behind the backlog.
    assert states(await shop.send("stove", celsius=40)) == ["firing"]
    await shop.restart()
    assert states(await deliver(shop, [])) == ["past"]


async def test_a_mute_holds_the_message_back(shop):
    await shop.node.set(HOT)
    await shop.node.alarms.mute("a", MuteRule(60_000, "oven"))
    assert await deliver(shop, hours((90, 60))) == []
    assert len(shop.alarm().past) == 1


@pytest.mark.parametrize("order", ORDERS)
async def test_a_value_that_was_frozen_is_told(shop, order):
    await shop.node.set({"kind": "unchanged", "field": "celsius"}, 1_200)
    readings = [(at, {"celsius": 5 if 60 <= at <= 90 else at + 10}) for at in range(180, -1, -1)]
    assert await deliver(shop, ORDERS[order](readings), 20) == [
        f"past: celsius in oven was 5, and did not change {LONGEST}. The readings came late"
    ]


async def test_a_waiting_message_keeps_its_state_but_is_stored_as_one_that_release_0_10_knows(shop):
    await shop.node.set(HOT)
    await deliver(shop, hours((90, 60)), wait_s=0)
    shop.clock.advance(10_000)
    await shop.node.alarms.get("a")._evaluate()
    await shop.node.alarms.save()
    stored = msgspec.json.decode(encode(shop.node.alarms.get("a").state)[0])
    assert [each["state"] for each in stored["outbox"]] == ["test"]
    await shop.restart()
    assert states(await shop.node.after()) == ["past"]


async def test_events_that_keep_their_old_arrival_times_as_in_an_import_are_a_backlog(shop):
    await shop.node.set(HOT)
    await shop.node.after(3_600)
    now_us = shop.clock.wall().epoch_us
    for minutes, celsius in ((30, 40), (20, 20)):
        shop.clock.set_wall(now_us - minutes * 60_000_000)
        await shop.node.add("oven", celsius)
    shop.clock.set_wall(now_us)
    assert states(await deliver(shop, [])) == ["past"]


async def test_a_wait_that_a_late_reading_completes_and_ends_is_told(shop):
    await shop.node.set(HOT, 600)
    assert await deliver(shop, [(20, {"celsius": 20}), (9, {"celsius": 40})]) == []
    assert states(await deliver(shop, [(15, {"celsius": 40}), (1, {"celsius": 20})])) == ["past"]


async def test_a_backlog_that_pauses_for_a_few_seconds_is_one(shop):
    await shop.node.set(HOT, 600)
    assert states(await deliver(shop, hours((170, 150), (120, 100)), 10, pause_s=3)) == ["past"]


async def test_a_clock_that_is_behind_hides_no_incident_between_two_readings(shop):
    await shop.node.set(HOT, 600)
    assert await deliver(shop, [(9, {"celsius": 40})], wait_s=30) == []
    shop.clock.advance(60_000)
    assert states(await deliver(shop, [(0.25, {"celsius": 20})])) == ["past"]
