"""Tests which events of an MQTT input say that they were retained, with Mosquitto and both versions of MQTT."""

from __future__ import annotations

import asyncio
import json

import pytest

from shoal.features.connectors.mqtt import input as mqtt_input
from shoal.features.connectors.mqtt.link import open_link
from shoal.features.connectors.outputs.influxdb_points import to_points
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.integration.connectors.test_mqtt import both_versions, broker, site  # noqa: F401 - fixtures
from tests.integration.connectors.test_mqtt_bridges_and_releases import becomes
from tests.support.fixtures.http_node import running_node
from tests.support.released.nodes import released_node

# ruff: noqa: F811 - the fixtures

pytestmark = pytest.mark.slow


async def stored(site):
    await site.values()
    return [each for each in await site.store.streams.read_all() if each.stream_id != "home/end"]


async def marks(site):
    return [(each.data["value"], each.metadata.get("retained")) for each in await stored(site)]


@both_versions
async def test_only_a_replayed_message_says_that_it_was_retained(site):
    await site.publish("a", "old", retain=True)
    async with site.running("a"):
        await site.values()
        await site.publish("a", "live", retain=True)
        await site.values()
    await site.publish("a", "queued", retain=True)
    async with site.running("a"):
        await site.values()
    await site.publish("a", "missed", qos=0, retain=True)
    async with site.running("a"):
        assert await marks(site) == [("old", True), ("live", None), ("queued", None), ("missed", True)]
        assert (await stored(site))[0].metadata == {"topic": "a", "retained": True}


@both_versions
async def test_a_replay_on_the_only_connection_is_marked_once_although_filters_overlap(site, monkeypatch):
    async def only_the_session(server, session, limit):
        if session is None:
            raise ConnectionRefusedError
        return await open_link(server, session, limit)

    monkeypatch.setattr(mqtt_input, "open_link", only_the_session)
    await site.publish("a/b", "old", retain=True)
    async with site.running("a/+", "+/b"):
        await site.values()
        await site.publish("a/b", "live", retain=True)
        assert await marks(site) == [("old", True), ("live", None)]


@both_versions
async def test_an_item_with_a_time_in_the_past_has_a_known_age(site):
    now_s = FakeClock().wall().epoch_us // 10**6
    times = {"past": {"t": now_s - 60}, "none": {}, "wrong": {"t": "noon"}, "future": {"t": now_s + 7200}}
    items = [{"value": name} | time for name, time in times.items()]
    await site.publish("list", json.dumps({"items": items}), retain=True)
    async with site.running("list", time_field="items.*.t", split=True):
        assert await marks(site) == [("past", None), ("none", True), ("wrong", True), ("future", True)]


@pytest.mark.parametrize("metadata", [{"topic": "a"}, {"topic": "a", "retained": True}])
@pytest.mark.parametrize(("payload", "values"), [("last", []), ("first", ["first"])])
async def test_a_new_input_compares_with_the_last_event_whether_or_not_it_is_marked(
    site, metadata, payload, values
):
    other = {"topic": "a"} if "retained" in metadata else {"topic": "a", "retained": True}
    events = [
        NewEvent("message", {"value": "first"}, other),
        NewEvent("message", {"value": "last"}, metadata),
    ]
    await site.store.streams.append("home/a", ANY_VERSION, events)
    await site.publish("a", payload, retain=True)
    async with site.running("a"):
        assert await site.values() == ["first", "last", *values]


async def test_influxdb_gets_no_tag_from_the_mark(site):
    await site.publish("a,retained=true,b", "1", retain=True)
    async with site.running("+"):
        (event,) = await stored(site)
    assert event.metadata["retained"] is True
    assert to_points([event])[0][0].tags == r",stream=home/a\,retained\=true\,b"


async def test_an_update_and_a_rollback_store_no_retained_message_again(broker, tmp_path):
    steps = (released_node, running_node, released_node, running_node)
    for number, start in enumerate(steps):
        await asyncio.to_thread(broker.publish, f"s/{number}", str(number), 0, retain=True)
        async with start(tmp_path) as node:
            if not number:
                await node.call("PUT", "/v1/inputs/home", {"url": broker.url, "topics": ["s/#"]})
            await becomes(node, lambda status: status["state"] == "running" and status["transferred"])
            events = (await node.call("GET", "/v1/events?limit=100")).json["events"]
    found = [(each["data"]["value"], each["metadata"].get("retained")) for each in events]
    assert found == [(0, None), (1, True), (2, None), (3, True)]
