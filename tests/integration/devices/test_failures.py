"""What the stored reports about a microcontroller do to its listing, the node's health and its tile."""

import json
from contextlib import asynccontextmanager

import aiohttp
import pytest

from shoal.features.alarms.all_clear import all_clear
from shoal.features.devices import stored_failures
from shoal.features.devices.failures import DAY_US, failure_of
from shoal.node.node import Dependencies
from shoal.server.shoald import Shoald
from shoal.testing.clock import START_US, FakeClock
from shoal.types import Event
from tests.support.fakes.device_sender import CLOCK, NOW_MS, Sender, payload
from tests.support.fixtures.http_node import HttpNode, configured

TRACEBACK = 'Traceback:\n  File "boot.py", line 9\n  File "app.py", line 4, in main\nOSError: 19\n'


class Chip(Sender):
    def __init__(self, node, clock):
        super().__init__(node)
        self.clock, self.records = clock, []

    async def emit(self, kind, **data):
        self.records.append(payload(json.dumps(data), kind=kind.encode(), time=(0, CLOCK, NOW_MS)))
        await self.send(*self.records)

    def at(self, days):
        self.clock.set_wall(START_US + int(days * DAY_US), "ntp")

    async def error(self):
        return (await self.http.call("GET", "/v1/mp/devices")).json["devices"][0]["last_error"]

    async def warnings(self):
        found = (await self.http.call("GET", "/v1/health")).json["findings"]
        assert "check-failed" not in str(found)
        return [each["what"] for each in found if each["kind"] == "device-failing"]

    async def tile(self):
        (stream,) = (await self.http.call("GET", "/v1/latest?stream=device-pump")).json["streams"]
        return stream["epoch_us"], [(each["type"], each["silent_at_us"]) for each in stream["fields"]]


@asynccontextmanager
async def started(directory):
    clock = FakeClock()
    async with (
        Shoald(configured(directory), Dependencies(clock=clock)) as shoald,
        aiohttp.ClientSession() as session,
    ):
        chip = Chip(HttpNode(shoald.urls[0], session), clock)
        chip.at(0)
        yield await chip.register()


@pytest.fixture
async def chip(tmp_path):
    async with started(tmp_path) as made:
        yield made


@pytest.mark.parametrize(
    ("kind", "data", "words"),
    [
        ("crashed", {"reason": TRACEBACK}, '(File "app.py", line 4, in main OSError: 19)'),
        ("crashed", {"reason": "{x}\x1b[2J" * 9999}, r"({x}\x1b[2J"),
        ("crashed", [1], "crashed"),
        ("dropped", {"count": 7}, "lost 7 events"),
        ("dropped", {"count": "many", "reason": {}}, "lost events"),
        ("gap", {"first": 3, "last": 3}, "lost 1 event,"),
        ("update_failed", {"version": 2, "reason": "watchdog"}, "version 2 failed (watchdog)"),
        ("update_refused", {"version": None, "reason": "wrong mpy"}, "refused an update (wrong mpy)"),
    ],
)
def test_a_report_of_any_shape_becomes_one_short_line(kind, data, words):
    text = failure_of(Event("device-a", 0, 1, "id", f"device.{kind}", 0, json.dumps(data).encode())).text
    assert words in text
    assert text.isprintable()
    assert len(text) < 400


def test_the_all_clear_names_the_device():
    assert all_clear("device-failing main/pump").startswith("microcontroller pump has")


async def test_only_repeated_crashes_warn_until_a_day_after_the_last(chip):
    for kind in ("booted", "updated", "update_delayed", "opened"):
        await chip.emit(f"device.{kind}")
    assert await chip.error() is None
    for days, warnings in ((0, 0), (2, 0), (2.9, 1)):
        chip.at(days)
        await chip.emit("device.crashed", reason=f"day {days}")
        assert f"(day {days})" in await chip.error()
        assert len(await chip.warnings()) == warnings
    chip.at(3.89)
    assert await chip.warnings()
    chip.at(3.91)
    assert not await chip.warnings()
    assert "day 2.9" in await chip.error()


async def test_all_failures_are_one_warning_that_survives_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(stored_failures, "PAGE", 2)
    async with started(tmp_path) as chip:
        await chip.send(1, 2, *[payload(1, "closed")] * 5, first=2)
        (warning,), error = await chip.warnings(), await chip.error()
        assert "may not write to 'closed'" in warning
        assert "lost 1 event" in warning
    async with started(tmp_path) as chip:
        assert (await chip.warnings(), await chip.error()) == ([warning], error)


async def test_another_registration_does_not_count_a_crash_twice(chip):
    await chip.emit("device.crashed")
    assert not await chip.warnings()
    await Sender(chip.http, "other").register()
    assert not await chip.warnings()


async def test_the_warning_goes_with_the_device_or_its_events(chip):
    await chip.emit("device.dropped", count=1)
    assert await chip.warnings()
    await chip.admin("DELETE")
    assert not await chip.warnings()
    await chip.register()
    assert await chip.warnings()
    await chip.http.call("DELETE", "/v1/streams/device-pump?hard=true")
    assert (await chip.warnings(), await chip.error()) == ([], None)
    await chip.emit("measured")
    assert "deleted permanently" in (await chip.warnings())[0]


async def test_a_clock_that_was_ahead_neither_prolongs_nor_hides_a_warning(chip):
    for days in (20, 0):
        chip.at(days)
        await chip.emit("device.dropped", count=1)
        assert await chip.warnings()
        chip.at(1.1)
        assert not await chip.warnings()


@pytest.mark.parametrize("minutes", [(0, 10, 22, 32, 41), (0,)])
async def test_a_crash_loop_leaves_the_tile_and_its_silence_alone(chip, minutes):
    await chip.emit("device.booted", version=0)
    assert (await chip.tile())[1] == []
    for minute in minutes:
        chip.at(minute / 1440)
        await chip.emit("device.measured", temperature=20 + minute)
    before = await chip.tile()
    assert before[1][0][1]
    for number in range(1, 19):
        chip.at(number)
        await chip.emit("device.crashed", version=1)
        assert await chip.tile() == before


@pytest.mark.parametrize("wall_us", [0, 3 * START_US])
async def test_a_clock_that_is_not_set_hides_no_warning(chip, wall_us):
    chip.clock.set_wall(wall_us, "unknown")
    await chip.emit("device.dropped", count=1)
    assert await chip.warnings()
