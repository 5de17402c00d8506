"""Tests for the timestamps that a node assigns to a device's readings across sleeps, resets and outages."""

import asyncio
from datetime import datetime

import aiohttp
import pytest
import pytest_asyncio

from shoal.node.node import Dependencies
from shoal.server.shoald import Shoald
from shoal.testing.clock import START_US, FakeClock
from shoal_host.mp.logs import read_log
from shoal_mp.clock import Clock
from shoal_mp.device import Device
from tests.support.fakes.chip_clocks import FakeEsp32, FakePico
from tests.support.fakes.device_sender import Sender
from tests.support.fakes.scripted_device_node import configure
from tests.support.fixtures.http_node import HttpNode, configured

in_loop = pytest.mark.asyncio(loop_scope="module")
YEAR_2000_MS = 946_684_800_000
TODAY_MS = 1_800_000_000_000


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory):
    clock, config = FakeClock(), configured(tmp_path_factory.mktemp("node"))
    async with Shoald(config, Dependencies(clock=clock)) as shoald, aiohttp.ClientSession() as session:
        yield HttpNode(shoald.urls[0], session), shoald.urls[0], clock


def seconds_of(timestamp):
    return datetime.fromisoformat(timestamp).timestamp() - START_US / 10**6


class Site:
    """A device that takes one reading at each start. The reading's data is the true time in seconds."""

    def __init__(self, chip, path, sender, clock):
        self.chip, self.path, self.sender, self.clock = chip, path, sender, clock
        self.true_s = 0

    async def start(self, *, online, sleep_s=600, drift_s=0):
        self.clock.set_wall(START_US + self.true_s * 10**6, "ntp")
        await asyncio.to_thread(asyncio.run, self._run(online, sleep_s))
        self.chip.deepsleep(sleep_s * 1000) if sleep_s else self.chip.reset()
        self.true_s += sleep_s + drift_s

    async def _run(self, online, sleep_s):
        device = Device(self.path)
        device.emit("t", self.true_s)
        assert not online or await device.flush()
        device.close(sleep_s)

    async def times(self):
        """Return each reading's time quality, and the error of its timestamp in seconds."""
        return [
            (
                event["metadata"]["time_quality"],
                seconds_of(event.get("clock_time", event["timestamp"])) - event["data"],
            )
            for event in await self.sender.events()
            if event["event_type"] == "t"
        ]


@pytest_asyncio.fixture(loop_scope="module", params=[FakeEsp32, FakePico])
async def site(request, node, tmp_path, monkeypatch):
    http, url, clock = node
    sender = await Sender(http, tmp_path.name).register()
    path = await asyncio.to_thread(configure, tmp_path, name=sender.name, urls=[url])
    return Site(request.param().install(monkeypatch), path, sender, clock)


@in_loop
async def test_a_reading_after_a_wake_has_no_drift_and_the_wake_is_not_a_boot(site):
    for _ in range(3):
        await site.start(online=True, drift_s=72)
    assert await site.times() == [("node", 0)] * 3
    assert (await site.sender.stored()).count("device.booted") == 1


@in_loop
async def test_the_drift_of_an_outage_is_spread_over_its_readings(site):
    for online in (True, False, False, False, True):
        await site.start(online=online, drift_s=12)
    assert await site.times() == [("node", 0), *[("estimated", 0)] * 3, ("node", 0)]


@in_loop
async def test_readings_before_the_first_contact_are_dated_backwards(site):
    for online in (False, False, True):
        await site.start(online=online, drift_s=1)
    assert await site.times() == [("estimated", 2), ("estimated", 1), ("node", 0)]


@in_loop
async def test_the_clock_continues_through_a_planned_reset_which_is_a_boot(site):
    await site.start(online=False)
    await site.start(online=False, sleep_s=0)
    await site.start(online=True)
    assert (await site.times())[0] == ("estimated", 0)
    assert (await site.sender.stored()).count("device.booted") == 2


@in_loop
async def test_a_power_cut_keeps_earlier_estimates_and_makes_no_later_ones(site, tmp_path):
    await site.start(online=True, drift_s=5)
    await site.start(online=False)
    for online in (False, True):
        site.chip.cut_power()
        site.true_s += 5000
        await site.start(online=online)
    first, second, third, fourth = await site.times()
    assert (first, second, third[0], fourth) == (("node", 0), ("estimated", -5), "unknown", ("node", 0))
    logged = await asyncio.to_thread(read_log, tmp_path, print)
    assert [each.time_quality for each in logged if each.event_type == "t"][1:3] == ["estimated", "unknown"]


def test_a_clock_with_unconverted_readings_is_kept_although_a_node_has_sent_its_time(tmp_path, monkeypatch):
    chip = FakePico().install(monkeypatch)
    device = Device(configure(tmp_path))
    device.clock.offset_ms = TODAY_MS
    device.close(60)
    chip.deepsleep(60_000)
    clock = Device(device.path).clock
    assert (clock.id, clock.stamp()) == (device.clock.id, (0, 60_000))


def test_a_watchdog_reset_after_a_wake_starts_a_new_clock(tmp_path, monkeypatch):
    chip = FakePico().install(monkeypatch)
    Device(path := configure(tmp_path)).close(60)
    chip.deepsleep(60_000)
    before = Device(path).clock
    chip.reset()
    after = Device(path).clock
    assert (before.woke, after.woke, after.now()) == (True, False, 0)
    assert after.id != before.id


def test_the_clock_continues_when_ticks_wrap_around(tmp_path, monkeypatch):
    chip = FakeEsp32().install(monkeypatch)
    clock = Clock(str(tmp_path / "clock"))
    for day in range(1, 100):
        chip.advance(86_400_000)
        assert clock.stamp() == (0, day * 86_400_000)


def test_ntp_does_not_move_the_clock_of_an_esp32_that_the_program_puts_to_sleep(tmp_path, monkeypatch):
    chip = FakeEsp32().install(monkeypatch)
    device = Device(configure(tmp_path))
    chip.rtc_ms = TODAY_MS - YEAR_2000_MS
    assert device.clock.stamp() == (2, TODAY_MS)
    device.sync()
    chip.deepsleep(500)
    assert Device(device.path).clock.now() == 500
