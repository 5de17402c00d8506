"""Tests that a clock that was wrong in the past does not distort the `clock_time` of later events."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from shoal.node.node import Dependencies, Node
from shoal.server.shoald import Shoald
from shoal.testing.clock import START_US, FakeClock
from shoal.types import ANY_VERSION, Event
from tests.support.fixtures.http_node import HttpNode, configured
from tests.support.fixtures.nodes import events, opened, small

DAY_US = 86_400_000_000


async def appended(node: Node) -> Event:
    """Appends an event without a time of its own, and returns the event as it was stored."""
    streams = node.store("main").streams
    return await streams.read_event("s", (await streams.append("s", ANY_VERSION, events(1))).version)


async def test_a_wrong_clock_affects_the_timestamps_but_not_the_clock_times_of_later_events(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "shoal.store")
    clock = FakeClock(START_US + 400 * DAY_US)
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        wrong = await appended(node)
        assert wrong.clock_us == wrong.epoch_us >= START_US + 400 * DAY_US
        clock.set_wall(START_US)
        assert [(await appended(node)).clock_us for _ in range(2)] == [START_US] * 2
    (reported,) = (record.message for record in caplog.records if "clock_time" in record.message)
    assert wrong.timestamp[:10] in reported
    # Simulate a restart with a clock that NTP has not synchronised.
    clock = FakeClock(START_US + DAY_US, "rtc")
    async with opened(small(tmp_path), Dependencies(clock=clock)) as node:
        await appended(node)
        clock.advance(1500)
        await appended(node)
        found = await node.store("main").streams.read("s", 0, 10)
    days = [(event.clock_us - START_US) / DAY_US for event in found]
    assert days == [400, 0, 0, 1, 1 + 1_500_000 / DAY_US]
    assert [event.epoch_us - wrong.epoch_us for event in found] == [0, 1, 2, 3, 4]


async def test_health_and_doctor_report_that_clocks_disagree(tmp_path: Path) -> None:
    clock = FakeClock(START_US + 400 * DAY_US)
    async with (
        Shoald(configured(tmp_path), Dependencies(clock=clock)) as shoald,
        aiohttp.ClientSession() as session,
    ):
        node = HttpNode(shoald.urls[0], session)

        async def clock_health() -> tuple[Any, list[str]]:
            await node.append("s", 1)
            health = (await node.call("GET", "/v1/health")).json
            return health["clock"], [each["remedy"] for each in health["findings"] if each["kind"] == "clock"]

        assert await clock_health() == ({"quality": "ntp", "disagreement": None}, [])
        clock.set_wall(START_US)
        reported, (advice,) = await clock_health()
        assert reported == {"quality": "ntp", "disagreement": "order-ahead"}
        assert "clock_time" in advice
        clock.set_wall(START_US - 9 * DAY_US, "unknown")
        reported, (advice,) = await clock_health()
        assert reported == {"quality": "unknown", "disagreement": "clock-not-believed"}
        assert "synchronise" in advice
