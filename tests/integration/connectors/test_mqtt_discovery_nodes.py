"""Tests discovery on whole nodes, against Mosquitto: through a change of the leader, and on the store of a release."""

from __future__ import annotations

import asyncio

import pytest

from tests.integration.connectors.test_mqtt import broker  # noqa: F401 - a fixture
from tests.integration.connectors.test_mqtt_discovery import described, short_waits, source  # noqa: F401 - fixtures
from tests.support.fixtures.cluster import in_process_cluster
from tests.support.fixtures.http_node import running_node
from tests.support.released.nodes import released_node
from tests.support.waiting import eventually

# ruff: noqa: F811 - the imported fixtures are arguments of the tests

pytestmark = pytest.mark.slow


async def send(broker, *messages, retain=False):
    await asyncio.to_thread(broker.publish_all, messages, retain=retain)


async def set_input(node, **definition):
    async def accepted():
        return (await node.call("PUT", "/v1/inputs/home", definition)).status in (200, 201)

    await eventually(accepted)


async def until_running(node, topics=None):
    """Wait until the input runs, and has subscribed to the discovered `topics` if their number is given."""

    async def running():
        reply = await node.call("GET", "/v1/inputs/home")
        status = reply.json["status"] if reply.status == 200 else {}
        found = status.get("discovery") or {}
        is_settled = topics is None or (found.get("settled") and found["topics"] == topics)
        return status.get("state") == "running" and is_settled

    await eventually(running)


async def until_shown(node, **wanted):
    """Wait until the streams are those of the named sensors, each with a title, a value and a unit."""

    async def equal():
        streams = (await node.call("GET", "/v1/latest")).json.get("streams", [])
        return wanted == {
            each["stream_id"].split("/")[1]: (each["title"], field["value"], field["unit"])
            for each in streams
            for field in each["fields"]
        }

    await eventually(equal)


async def until_stored(node, *values):
    async def equal():
        events = (await node.call("GET", "/v1/events")).json.get("events", [])
        return sorted(each["data"]["value"] for each in events) == [*values]

    await eventually(equal)


@pytest.mark.parametrize("planned", [True, False], ids=["transfer", "stop"])
async def test_the_next_leader_continues_with_what_was_discovered(tmp_path, monkeypatch, broker, planned):
    await send(broker, described("a", unit_of_meas="W"), described("gone"), ("a/state", "1"), retain=True)
    async with in_process_cluster(tmp_path, monkeypatch) as cluster:
        first = await cluster.grow(3)
        await set_input(first.http, url=broker.url, discover=True)
        await until_running(first.http, topics=2)
        # The broker does not retain this description, so the next leader can have it only from the store.
        await send(broker, described("b", unit_of_meas="V"))
        await send(broker, ("b/state", "2"), retain=True)
        await until_shown(first.http, a=("A", 1, "W"), b=("B", 2, "V"))
        await (first.change("transfer-leader", node_id="n2") if planned else cluster.stop("n1"))
        await send(broker, ("a/state", "3"), ("b/state", "4"))
        await send(broker, (source("gone"), ""), described("c"), ("c/state", "5"), retain=True)
        node = cluster.up["n3"].http
        await until_shown(node, a=("A", 3, "W"), b=("B", 4, "V"), c=("C", 5, None))
        await until_running(node, topics=3)
        await send(broker, ("gone/state", "6"), ("c/state", "7"))
        await until_shown(node, a=("A", 3, "W"), b=("B", 4, "V"), c=("C", 7, None))
        await until_stored(node, 1, 2, 3, 4, 5, 7)


async def test_the_input_of_a_release_gains_discovery_and_stores_each_message_once(tmp_path, broker):
    descriptions = described("a", unit_of_meas="W"), described("b", unit_of_meas="V")
    await send(broker, *descriptions, ("a/state", "0"), ("b/state", "2"), retain=True)
    async with released_node(tmp_path / "board") as node:
        await set_input(node, url=broker.url, topics=["a/#"])
        await until_stored(node, 0)
        # This proves that packet id 1 is acknowledged, whose redelivery would be stored again.
        await send(broker, ("a/state", "1"), retain=True)
        await until_stored(node, 0, 1)
    await send(broker, ("a/state", "3"), retain=True)
    async with running_node(tmp_path / "board") as node:
        await until_running(node)
        await set_input(node, url=broker.url, topics=["a/#"], discover=True)
        await until_running(node, topics=2)
        await until_shown(node, a=("A", 3, "W"), b=("B", 2, "V"))
        await set_input(node, url=broker.url, discover=True)
        await until_running(node, topics=2)
        await send(broker, ("a/other", "4"), ("a/state", "5"), ("b/state", "6"))
        await until_shown(node, a=("A", 5, "W"), b=("B", 6, "V"))
        await until_stored(node, 0, 1, 2, 3, 5, 6)


@pytest.mark.parametrize("sent", [{"discover": True}, {"topics": ["$discover"]}], ids=["option", "stand-in"])
async def test_an_input_without_topics_is_listed_with_none(tmp_path, broker, sent):
    async with running_node(tmp_path) as node:
        await set_input(node, url=broker.url, **sent)
        (listed,) = (await node.call("GET", "/v1/inputs")).json["inputs"]
        assert (listed["topics"], listed["discover"]) == ([], True)
