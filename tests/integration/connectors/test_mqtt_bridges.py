"""Tests that a Zigbee2MQTT bridge that says `offline` counts like a disconnected input, against Mosquitto."""

from __future__ import annotations

import asyncio
import json
import shlex
from contextlib import asynccontextmanager

import pytest
from msgspec import UNSET
from paho.mqtt.client import CallbackAPIVersion, Client

from shoal.features.alarms.all_clear import all_clear
from shoal.features.connectors.definitions import InputDefinition
from shoal.features.connectors.mqtt import discoverer, receiver
from shoal.features.connectors.mqtt.bridges import MAX_BRIDGES
from shoal.features.connectors.store_connectors import StoreConnectors
from shoal.testing.clock import FakeClock
from tests.integration.connectors.test_mqtt import both_versions, broker, site  # noqa: F401 - fixtures
from tests.integration.connectors.test_mqtt_discovery import send
from tests.support.waiting import equal_to, eventually
from tools.simulated_home.zigbee import last_will

# ruff: noqa: F811 - the imported fixtures are arguments of the tests

pytestmark = pytest.mark.slow

STATE, LEAK, PLUG = "zigbee2mqtt/bridge/state", "zigbee2mqtt/leak", "tele/plug/SENSOR"
NAME = "Zigbee2MQTT (zigbee2mqtt)"
ROUTE = (NAME, "input home")
DRY, POWER = '{"water_leak":false}', '{"ENERGY":{"Power":3}}'


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(receiver, "LINGER_S", 0.02)
    monkeypatch.setattr(discoverer, "SAVE_AFTER_S", 0.02)


def listing(base="zigbee2mqtt"):
    return f"{base}/bridge/devices", json.dumps([{"friendly_name": "leak", "ieee_address": base}])


class Leader:
    """The connectors of one term, whose time passes only in `after`."""

    def __init__(self, site):
        self.site, self.clock = site, FakeClock()
        self.connectors = StoreConnectors(site.store, self.clock, pytest.fail)

    async def add(self, name="home", *topics, **options):
        definition = InputDefinition(self.site.url, (*topics, "end"), **{"discover": not topics} | options)
        await self.connectors.set("input", name, definition)
        await self.becomes("running", name)

    async def becomes(self, state, name="home"):
        await eventually(lambda: self.connectors.get("input", name).activity.state, equal_to(state))

    async def hear(self, *messages, **options):
        """Publish messages, and wait until the input has read them."""
        await send(self.site, *messages, **options)
        await self.flush()

    async def flush(self):
        self.site.ends += 1
        await self.site.publish("end", str(self.site.ends))
        names = {f"{each.name}/end" for each in await self.connectors.views("input")}

        async def arrived():
            events = await self.site.store.streams.read_all(count=10_000)
            return names <= {each.stream_id for each in events if each.data == {"value": self.site.ends}}

        await eventually(arrived)

    async def after(self, seconds):
        """Let time pass, and return what is failing, without the broker's address."""
        self.clock.advance(seconds * 1_000)
        return [each.subject.removeprefix("main/").partition(" at ")[0] for each in await self.warnings()]

    async def warnings(self):
        return [each for each in await self.connectors.findings() if each.level == "warning"]

    async def uptime(self, topic=LEAK):
        page = await self.site.store.streams.read_page(f"home/{topic}", None, 1, "backward")
        uptime = await self.connectors.uptime(page.events[0])
        place = f" at {self.site.url[7:]}"
        assert len(uptime.route) == 1 or uptime.route[0].endswith(place), (
            "two brokers may have the same base topic"
        )
        route = tuple(each.removesuffix(place) for each in uptime.route)
        return uptime._replace(
            disconnected=uptime.disconnected and uptime.disconnected.removesuffix(place), route=route
        )

    async def status(self):
        return (await self.connectors.get("input", "home").view()).status

    async def reconnect(self):
        running = self.connectors.get("input", "home")
        await running.stop()
        running.activity.failed("the test has cut the connection")
        running.start()
        await self.becomes("running")
        await asyncio.sleep(0.3)  # Queued messages can end the failure before the retained ones are fetched.
        await self.flush()


@asynccontextmanager
async def leading(site):
    leader = Leader(site)
    await leader.connectors.start()
    try:
        if await leader.connectors.views("input"):
            await leader.becomes("running")
        yield leader
    finally:
        await leader.connectors.close()


@pytest.fixture
async def home(site):
    await send(site, listing(), (STATE, '{"state":"online"}'), retain=True)
    async with leading(site) as leader:
        await leader.add()
        await leader.hear((LEAK, DRY), (PLUG, POWER))
        yield leader


@both_versions
@pytest.mark.parametrize(
    ("death", "life"),
    [
        ("offline", (STATE, "online")),
        ('{"state":"offline"}', (STATE, '{"state": "online"}')),
        ('{"since": 1, "state": "offline"}', (LEAK, DRY)),
    ],
)
async def test_a_bridge_is_one_finding_from_20_seconds_until_it_is_back(home, death, life):
    await home.hear((STATE, death), retain=True)
    assert await home.after(19) == []
    await home.hear((STATE, death), retain=True)
    assert await home.after(1) == [NAME]
    (finding,), status = await home.connectors.findings(), await home.status()
    assert all_clear(finding.cause) == f"the problem with {NAME} at {home.site.url[7:]} is solved"
    assert (status.warnings, status.disconnected) == ([str(finding)], {NAME: [f"home/{LEAK}"]})
    await home.hear(life)
    assert await home.after(60) == []
    assert (await home.status()).disconnected is UNSET


async def test_the_uptime_stands_still_only_behind_the_bridge_and_never_goes_back(home):
    await home.hear(last_will())
    await home.after(50)
    assert await home.uptime() == (20_000, 20_000, NAME, ROUTE)
    plug = await home.uptime(PLUG)
    assert (plug.total_ms, plug.disconnected) == (50_000, None)
    await home.hear((STATE, "online"))
    await home.after(5)
    assert await home.uptime() == (25_000, 20_000, None, ROUTE)
    await home.reconnect()
    await home.after(1)
    assert await home.uptime() == (26_000, 25_000, None, ROUTE)
    await home.hear(last_will())
    await home.after(100)
    assert await home.uptime() == (46_000, 46_000, NAME, ROUTE)


async def test_a_brief_restart_is_no_interruption(home):
    await home.hear(last_will(), retain=True)
    await home.after(19)
    await home.hear((STATE, "online"), retain=True)
    assert await home.after(60) == []
    assert await home.uptime() == (await home.uptime(PLUG))._replace(route=ROUTE)


@pytest.mark.parametrize("base", ["zigbee2mqtt", "z2m", "house/zigbee", "zigbee2mqtt/shed"])
async def test_nothing_but_its_own_readings_revives_one_of_two_bridges(site, base):
    async with leading(site) as home:
        await home.add()
        other = "barn" if base == "zigbee2mqtt" else "zigbee2mqtt"
        await home.hear(last_will(base), listing(base), listing(other), retain=True)
        noise = ("leak/set", "leak/set/state", "leak/get", "leak/availability", "bridge/logging")
        await home.add("all", "#")
        await home.hear(*((f"{base}/{each}", "1") for each in noise), (f"{base}/leak", ""))
        await home.hear((f"{other}/leak", DRY), (PLUG, POWER), (f"{base}2/leak", DRY))
        assert await home.after(20) == [f"Zigbee2MQTT ({base})"]
        assert f"({base})" in all_clear((await home.warnings())[0].cause)
        views = await home.connectors.views("input")
        assert [each.status.disconnected for each in views] == [
            {f"Zigbee2MQTT ({base})": [streams]} for streams in (f"all/{base}/*", f"home/{base}/leak")
        ]
        assert (await home.uptime(f"{other}/leak")).disconnected is None


@both_versions
async def test_retained_readings_revive_no_bridge_after_a_reconnect_or_on_the_next_leader(site):
    await send(site, listing(), (LEAK, DRY), last_will(), retain=True)
    async with leading(site) as home:
        await home.add()
        assert await home.after(19) == []
        assert await home.after(1) == [NAME]
        await home.reconnect()
        assert await home.after(0) == [NAME]
    async with leading(site) as home:
        await home.flush()
        assert await home.after(10) == [NAME], (
            "the alarms wait only 20 seconds for a problem to be found again"
        )


@both_versions
async def test_a_stale_offline_is_no_finding_while_readings_come(site):
    await send(site, listing(), last_will(), retain=True)
    async with leading(site) as home:
        await home.add()
        for _ in range(2):
            await home.hear((LEAK, DRY))
            await home.reconnect()
            assert await home.after(3_000) == []
    async with leading(site) as home:
        await home.flush()
        assert await home.after(3_000) == []
        assert await home.after(600) == [NAME]
        await home.hear((LEAK, DRY))
        await home.reconnect()
        await home.hear(last_will(), retain=True)
        assert await home.after(20) == [NAME]


@both_versions
async def test_the_remedy_ends_the_finding_of_a_retired_bridge(site):
    await send(site, listing("old hub"), last_will("old hub"), retain=True)
    async with leading(site) as home:
        await home.add()
        await home.after(20)
        (finding,) = await home.warnings()
        *words, topic, retain, empty = shlex.split(finding.remedy.split("`")[1])
        assert words == ["mosquitto_pub", "-h", "127.0.0.1", "-p", site.url.rpartition(":")[2], "-t"]
        assert (retain, empty) == ("-r", "-n")
        await home.hear((topic, ""), qos=0, retain=True)
        assert await home.after(0) == []
    async with leading(site) as home:
        await home.flush()
        assert await home.after(60) == []


@both_versions
@pytest.mark.parametrize("discover", [False, True])
async def test_an_input_with_own_topics_still_stores_the_state_once(site, discover):
    async with leading(site) as home:
        await home.add("home", "zigbee2mqtt/#", discover=discover)
        await home.hear((LEAK, "1"), (STATE, "offline"))
        assert await home.after(20) == [NAME]
        assert await site.values() == [1, "offline"]
        assert (await home.status()).disconnected == {NAME: ["home/zigbee2mqtt/*"]}


async def test_other_programs_and_excluded_bridges_are_no_finding(site):
    await send(site, last_will("x"), ("x/bridge/devices", "[1]"), last_will("y"), retain=True)
    await send(site, listing("z"), last_will("z"), (STATE, b"\xff"), retain=True)
    async with leading(site) as home:
        await home.add(exclude=("z/#",))
        assert await home.after(60) == []


async def test_a_lost_broker_is_the_only_finding_and_its_time_does_not_count(home):
    await home.hear(last_will(), retain=True)
    await home.after(20)
    (bridge,) = await home.warnings()
    await asyncio.to_thread(home.site.broker.kill)
    await home.becomes("failing")
    assert await home.after(60) == ["input/home"]
    assert (await home.warnings())[0].data["hides"] == [bridge.cause]
    assert await home.uptime() == (20_000, 20_000, "input home", ROUTE)
    assert (await home.status()).disconnected == {"input home": ["home/end", f"home/{PLUG}", f"home/{LEAK}"]}
    await asyncio.to_thread(home.site.broker.start)
    await home.becomes("running")
    assert await home.after(0) == [NAME]


async def test_a_will_from_a_stopping_broker_leaves_the_bridge_time_to_reconnect(home):
    await home.hear(last_will(), retain=True)
    await asyncio.to_thread(home.site.broker.kill)
    await home.becomes("failing")
    await home.after(300)
    await asyncio.to_thread(home.site.broker.start)
    await home.becomes("running")
    assert await home.after(19) == []


async def test_the_number_of_bridges_is_limited_but_the_usual_one_always_fits(site):
    async with leading(site) as home:
        await home.add()
        await home.hear(*(each(f"b{n}") for n in range(MAX_BRIDGES + 5) for each in (listing, last_will)))
        await home.hear(last_will())
        found = await home.after(20)
        assert (len(found), found[-1]) == (MAX_BRIDGES + 1, NAME)


async def test_an_online_that_is_not_retained_outlasts_a_reconnect(home):
    await home.hear(last_will(), retain=True)
    await home.hear((STATE, "online"))
    await home.reconnect()
    assert await home.after(60) == []


async def test_a_broker_that_has_lost_the_state_and_an_offline_device_are_no_finding(home):
    await asyncio.to_thread(home.site.broker.kill)
    await home.becomes("failing")
    await asyncio.to_thread(home.site.broker.start)
    await home.becomes("running")
    await home.hear((f"{LEAK}/availability", "offline"), retain=True)
    assert await home.after(60) == []


async def test_the_will_of_a_killed_bridge_is_heard(home):
    def die():
        client = Client(CallbackAPIVersion.VERSION2)
        client.will_set(*last_will(), qos=1, retain=True)
        client.connect("127.0.0.1", home.site.broker.port)
        while not client.is_connected():
            client.loop()
        client.socket().close()

    async def is_found():
        return await home.after(20) == [NAME]

    await asyncio.to_thread(die)
    await eventually(is_found)


async def test_the_finding_continues_while_a_changed_input_checks_the_bridge_again(home):
    await home.hear(last_will(), retain=True)
    await home.flush()
    assert await home.after(20) == [NAME]
    await home.add("home", "shed/#", discover=True)
    assert await home.after(0) == await home.after(60) == [NAME]
