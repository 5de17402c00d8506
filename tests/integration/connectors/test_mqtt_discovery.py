"""Tests the option `discover` of the MQTT input against Mosquitto.

Discovery stores each message once, also across a change of the leader or of the subscriptions.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from shoal.features.connectors.mqtt import discoverer, receiver
from shoal.features.connectors.mqtt.link import open_link
from tests.integration.connectors.test_mqtt import both_versions, broker, site  # noqa: F401 - fixtures
from tests.support.waiting import eventually
from tools.simulated_home.house import Home

# ruff: noqa: F811 - the imported fixtures are arguments of the tests

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(receiver, "LINGER_S", 0.02)
    monkeypatch.setattr(discoverer, "SAVE_AFTER_S", 0.02)


def source(name):
    return f"homeassistant/sensor/{name}/config"


def described(name, topic=None, **more):
    device = {"ids": name, "name": name.title()}
    return source(name), json.dumps({"stat_t": topic or f"{name}/state", "dev": device, **more})


async def send(site, *messages, **options):
    await asyncio.to_thread(site.broker.publish_all, messages, **options)


@asynccontextmanager
async def discovering(site, *topics, **options):
    async with site.running(*topics, discover=True, **options) as connector:

        async def settled():
            return (await connector.status()).discovery.settled

        await eventually(settled)
        yield connector


async def sources_become(site, *names):
    async def equal():
        return {*await site.store.descriptions.of_input("home")} == {*map(source, names)}

    await eventually(equal)


async def stored_become(site, values):
    async def enough():
        return len(await site.values()) >= len(values)

    await eventually(enough)
    await asyncio.sleep(0.2)  # A copy would come with the fetch of the retained messages.
    assert await site.values() == values


@both_versions
async def test_a_home_is_stored_without_its_noise(site):
    home = Home(time.time(), zigbee_discovery=True)
    await send(site, *home.retained(), retain=True)
    async with discovering(site, exclude=("zigbee2mqtt/bridge/#", "zigbee2mqtt/Garden")) as connector:
        await send(site, *home.noise(), *home.readings(home.now + 600))
        await site.publish("end", "0")

        async def ended():
            return any(
                each.stream_id == "home/end" for each in await site.store.streams.read_all(count=1_000)
            )

        await eventually(ended)
        status = await connector.status()
    stored = Counter(each.metadata["topic"] for each in await site.store.streams.read_all(count=1_000))
    wanted = {each.topic: 1 + each.retained for each in home.sensors if each.topic != "zigbee2mqtt/Garden"}
    assert stored == wanted | {"end": 1}
    assert (status.discovery.devices, status.refusals, status.warnings) == (24, [], [])


@both_versions
async def test_subscriptions_follow_the_descriptions(site):
    await send(site, ("a/state", "1"), ("b/state", "10"), retain=True)
    async with discovering(site) as connector:
        assert "ACL" in (await connector.status()).warnings[0]
        await send(site, described("a"), retain=True)
        await stored_become(site, [1])
        await send(site, described("a", "b/state"), retain=True)
        await stored_become(site, [1, 10])
        await send(site, ("a/state", "2"), ("b/state", "11"))
        assert (await connector.status()).warnings == []
        await send(site, (source("a"), ""), ("b/state", "12"), retain=True)
        await sources_become(site)
        await stored_become(site, [1, 10, 11])
        skipped = (await connector.status()).skipped
        await send(site, ("a/state", "3"), ("b/state", "13"))
        await site.values()
        assert (await connector.status()).skipped == skipped, "the broker should no longer send these"


@both_versions
async def test_overlapping_filters_store_each_message_once(site):
    descriptions = described("a", "x/a/t"), described("b", "+/a/t"), described("c", "x/+/t")
    await send(site, ("x/a/t", "1"), descriptions[0], retain=True)
    async with discovering(site, "x/a/+"):
        await send(site, ("x/a/t", "2"))
        await send(site, *descriptions[1:], retain=True)
        await sources_become(site, "a", "b", "c")
        await stored_become(site, [1, 2])
        await send(site, ("x/a/t", "2"), ("x/a/t", "2"), ("y/a/t", "3"))
        await stored_become(site, [1, 2, 2, 2, 3])
    (pattern,) = (await site.store.descriptions.of_input("home"))[source("b")]
    assert (pattern.stream, pattern.is_pattern) == ("home/*/a/t", True)


@both_versions
async def test_a_zigbee_state_just_before_or_after_its_description_is_stored(site):
    await send(site, ("zigbee2mqtt/old", "1"), retain=True)
    async with discovering(site):
        await send(site, described("old", "zigbee2mqtt/old"))
        await stored_become(site, [1])
        await send(site, described("new", "zigbee2mqtt/new"), ("zigbee2mqtt/new", "2"), qos=0)
        await stored_become(site, [1, 2])


@both_versions
@pytest.mark.parametrize("retain", [True, False])
async def test_the_next_leader_stores_what_was_queued_and_writes_no_description_again(site, retain):
    async with discovering(site):
        await send(site, described("a"), retain=retain)
        await sources_become(site, "a")
        await site.use_up_first_packet_id()
        await asyncio.sleep(0.3)
    index = await site.store.descriptions.index()
    await send(site, ("a/state", "1"), ("a/state", "2"))
    async with discovering(site, "other") as connector:
        assert await site.values() == [1, 2]
        assert (await connector.status()).refusals == []
    assert await site.store.descriptions.index() is index


@both_versions
async def test_a_missed_removal_is_noticed_unless_the_broker_has_lost_everything(site):
    await send(site, described("a"), described("b"), retain=True)
    async with discovering(site):
        await send(site, described("unretained"))
        await sources_become(site, "a", "b", "unretained")
    await send(site, (source("a"), ""), qos=0, retain=True)
    async with discovering(site):
        await sources_become(site, "b", "unretained")
    await asyncio.to_thread(site.broker.start)
    for values in ([1], [1, 1]):
        async with discovering(site):
            await send(site, ("b/state", "1"))
            assert await site.values() == values
    await sources_become(site, "b", "unretained")


@both_versions
async def test_more_retained_descriptions_than_the_broker_queues_all_arrive(site):
    await asyncio.to_thread(site.broker.start, "max_queued_messages 1000")
    names = [f"s{number}" for number in range(1_200)]
    await send(site, *map(described, names), *((f"{name}/state", name) for name in names), retain=True)
    async with discovering(site) as connector:
        assert (await connector.status()).discovery.topics == len(names)
        assert sorted(await site.values()) == sorted(names)


@both_versions
async def test_discovery_works_with_a_broker_that_allows_one_connection(site, monkeypatch):
    async def only_with_a_session(server, session, size):
        if session is None:
            raise ConnectionRefusedError
        return await open_link(server, session, size)

    monkeypatch.setattr("shoal.features.connectors.mqtt.input.open_link", only_with_a_session)
    await send(site, ("zigbee2mqtt/b", "2"), described("a"), ("a/state", "1"), retain=True)
    async with discovering(site):
        await send(site, described("b", "zigbee2mqtt/b"), retain=True)
        await stored_become(site, [1, 2])
        await send(site, ("zigbee2mqtt/b", "3"))
        await stored_become(site, [1, 2, 3])


async def test_a_burst_of_descriptions_shares_its_writes_and_a_repeat_writes_nothing(site, monkeypatch):
    monkeypatch.setattr(discoverer, "SAVE_AFTER_S", 0.3)
    calls, replace = [], site.store.descriptions.replace

    async def counted(name, sources):
        calls.append(len(sources))
        return await replace(name, sources)

    monkeypatch.setattr(site.store.descriptions, "replace", counted)
    names = [f"s{number}" for number in range(400)]
    async with discovering(site):
        for _ in range(2):
            await send(site, *map(described, names), retain=True)
            await sources_become(site, *names)
        await site.values()
    assert sum(calls) == len(names)
    assert len(calls) < 10


@pytest.mark.parametrize("site", [4], indirect=True)
async def test_a_broker_that_sends_unmarked_copies_gets_no_overlapping_filters(site):
    await asyncio.to_thread(site.broker.start, "allow_duplicate_messages true")
    await send(site, described("a"), described("b", "zigbee2mqtt/b"), retain=True)
    async with discovering(site, "a/#", "zigbee2mqtt/b"):
        await send(site, ("a/state", "1"), ("zigbee2mqtt/b", "2"))
        assert await site.values() == [1, 2]


@pytest.mark.parametrize(("denied", "state"), [("shellies/#", "running"), ("a/state", "failing")])
async def test_a_denial_is_listed_and_is_a_failure_only_for_a_known_sensor(site, monkeypatch, denied, state):
    responses = receiver._denied

    async def denying(link, requests, *others):
        asked = any(denied in each for each in requests.values())
        return await responses(link, requests, *others) | ({denied: "not authorized"} if asked else {})

    monkeypatch.setattr(receiver, "_denied", denying)
    await send(site, described("a"), retain=True)
    async with discovering(site) as connector:
        assert [each.subject for each in (await connector.status()).refusals] == [denied]
        assert site.activity.state == state


async def test_an_unretained_description_is_saved_before_it_is_acknowledged(site, monkeypatch):
    monkeypatch.setattr(discoverer, "SAVE_AFTER_S", 600)
    async with discovering(site):
        await send(site, described("a"))
        await site.use_up_first_packet_id()
        assert source("a") in await site.store.descriptions.of_input("home")


async def test_a_large_list_of_devices_is_read_and_a_huge_one_is_reported(site):
    topic, home = "zigbee2mqtt/bridge/devices", Home(time.time(), extra=300)
    devices = dict(home.retained())[topic].ljust(2 << 20)
    await site.publish(topic, devices, retain=True)
    async with discovering(site) as connector:
        assert (await connector.status()).discovery.devices == 313
        await site.publish(topic, devices.ljust(discoverer.LARGEST_DESCRIPTION + 1))
        await send(site, (source("bad"), "{"))
        assert await site.values() == []
        status = await connector.status()
    assert [each.subject for each in status.refusals] == [topic, source("bad")]
    assert "the limit is" in status.refusals[0].reason
    assert (status.discovery.devices, status.lost) == (313, 0)


async def test_descriptions_follow_the_definition(site):
    async with discovering(site, "homeassistant/#"):
        await send(site, described("a"))
        await sources_become(site, "a")
    assert [each.stream_id for each in await site.store.streams.read_all()] == [f"home/{source('a')}"]
    async with discovering(site, stream_template="x/{1}") as connector:
        assert (await site.store.descriptions.of_input("home"))[source("a")][0].stream == "x/a"
    await connector.remove()
    await sources_become(site)
    async with discovering(site):
        await send(site, described("a"))
        await sources_become(site, "a")
    async with site.running():
        await sources_become(site)


@pytest.mark.parametrize(
    "announcement",
    [("zigbee2mqtt/bridge/devices", "[]"), described("a", "zigbee2mqtt/a")],
    ids=["list", "entity"],
)
async def test_skipped_zigbee_messages_are_reported_until_devices_are_announced(site, announcement):
    async with discovering(site, exclude=("zigbee2mqtt/unwanted",)) as connector:

        async def warns():
            return "--topic 'zigbee2mqtt/+'" in str((await connector.status()).warnings)

        async def is_quiet():
            return not await warns()

        await send(site, ("zigbee2mqtt/unwanted", "1"), ("zigbee2mqtt/a", "2"))
        await eventually(warns)
        assert "next message" not in str((await connector.status()).warnings)
        await send(site, announcement, retain=True)
        await eventually(is_quiet)


async def test_the_advised_topic_stores_unannounced_zigbee_messages(site):
    async with discovering(site, "zigbee2mqtt/+") as connector:
        await send(site, ("zigbee2mqtt/a", "1"))
        await stored_become(site, [1])
        assert "skipped" not in str((await connector.status()).warnings)
