"""Alarms miss a dead radio, and warn of radios that share a stream."""

from __future__ import annotations

import pytest

from shoal.model.descriptions.overrides import OverrideChange
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.alarms import report, stepped, surveyed

FROST = {"kind": "value", "field": "celsius", "below": 2}
DAY_S = 86_400


@pytest.fixture
async def node(tmp_path):
    async with stepped(tmp_path, FakeClock()) as made:
        yield made


async def warning(node):
    await surveyed(node, 31)
    return node.alarms.get("a").view().warning


def readings(ids):
    return [{"id": each, "celsius": 5} for each in ids]


@pytest.mark.parametrize("restarts", [False, True], ids=["in memory", "in the database"])
async def test_losses_before_the_newest_events_still_count(tmp_path, restarts):
    async def check(node):
        await node.set(FROST)
        assert await surveyed(node, 590) == []
        assert [each.kind for each in await surveyed(node, 700)] == ["alarm-sensor-lost"]

    clock = FakeClock()
    times = [
        clock.wall().epoch_us + n * 50_000_000 + copy
        for n in range(-99, 0)
        if n != -30
        for copy in (49_700_000, 50_000_000)
    ]
    async with stepped(tmp_path, clock) as node:
        await node.store.streams.append(
            "radio", ANY_VERSION, [NewEvent("read", {"celsius": 5}, occurred_at=each) for each in times]
        )
        if not restarts:
            await check(node)
    if restarts:
        async with stepped(tmp_path, clock) as node:
            await check(node)


async def test_ids_that_take_turns_warn_until_the_tile_is_hidden(node):
    await report(node, "radio", readings([11, 11, "b7", 11, "b7", "b7"]))
    await node.set(FROST)
    assert "several sensors (id 11, b7) share radio," in await warning(node)
    await node.store.descriptions.change_override("radio", OverrideChange(hidden=True))
    assert await warning(node) is None


async def test_a_second_sensor_warns_for_as_long_as_it_is_heard(node):
    await report(node, "radio", readings([1] * 6))
    await node.set(FROST)
    assert await warning(node) is None
    await report(node, "radio", readings([2, 1, 2]))
    assert "several sensors" in await warning(node)
    await report(node, "radio", readings([1] * 128))
    assert await warning(node) is None


@pytest.mark.parametrize(
    "messages",
    [
        readings(range(50)),
        readings([1, 1, 2, 2, 3, 3]),
        readings([1, 77, 1, 93, 1]),
        [*readings([1]), {"id": 2}] * 5,
    ],
    ids=["orders", "new batteries", "garbled packets", "another field"],
)
async def test_other_changes_of_the_id_do_not_warn(node, messages):
    await report(node, "radio", messages)
    await node.set(FROST)
    assert await warning(node) is None


@pytest.mark.parametrize(
    ("stream", "seconds", "data", "options", "is_lost"),
    [
        ("radio/1", [0], {"id": 1}, {}, False),
        ("radio/1", [0, 0, 1], {"id": 1, "battery_ok": 0}, {}, False),
        ("radio/1", range(0, 60, 5), {"id": "a1"}, {"stream": "radio/*"}, False),
        ("radio/1", range(0, 65, 5), {"id": 1}, {}, True),
        ("radio/1", [0], {"id": 1}, {"stream": "radio/1"}, True),
        ("wired", [0], {}, {}, True),
        ("shellyht-1/status/temperature:0", [0], {"id": 0}, {}, True),
    ],
)
async def test_a_radio_that_was_heard_for_less_than_a_minute_is_never_lost(
    tmp_path, stream, seconds, data, options, is_lost
):
    clock = FakeClock()
    began_us = clock.wall().epoch_us - 100_000_000
    events = [
        NewEvent("read", {"celsius": 5} | data, occurred_at=began_us + each * 10**6) for each in seconds
    ]
    async with stepped(tmp_path, clock) as node:
        await node.store.streams.append(stream, ANY_VERSION, events)
        await node.set(FROST | options)
        assert await surveyed(node, 0) == []
        assert [each.kind for each in await surveyed(node, 2 * DAY_S)] == ["alarm-sensor-lost"] * is_lost
    async with stepped(tmp_path, clock) as node:
        assert [each.kind for each in await surveyed(node, 1)] == ["alarm-sensor-lost"] * is_lost


async def test_a_stray_that_returns_is_a_sensor(node):
    await report(node, "radio", readings([1]))
    await node.set(FROST)
    assert await surveyed(node, 2 * DAY_S) == []
    await report(node, "radio", [{"id": 1, "celsius": 5, "battery_ok": 0}] * 6)
    assert [each.kind for each in await surveyed(node, 31)] == ["alarm-sensor-battery"]
    assert "alarm-sensor-lost" in [each.kind for each in await surveyed(node, 2 * DAY_S)]


async def test_retention_makes_no_stray_of_a_radio(node):
    await report(node, "radio", readings([1] * 6))
    await node.set(FROST)
    await node.store.streams.scavenge("radio", keep_versions=1, require_snapshot=False)
    assert [each.kind for each in await surveyed(node, 2 * DAY_S)] == ["alarm-sensor-lost"]
