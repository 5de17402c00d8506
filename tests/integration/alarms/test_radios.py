"""Alarms miss a dead radio, and warn of radios that share a stream."""

from __future__ import annotations

import pytest

from shoal.model.descriptions.overrides import OverrideChange
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.alarms import report, stepped, surveyed

FROST = {"kind": "value", "field": "celsius", "below": 2}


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
