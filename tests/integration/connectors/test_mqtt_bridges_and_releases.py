"""Tests that a session of the previous release hears a bridge after an update, and still works after a rollback."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from shoal.features.connectors.mqtt import bridges
from tests.support.fixtures.http_node import running_node
from tests.support.released.nodes import released_node
from tests.support.servers.mosquitto import Mosquitto
from tests.support.waiting import eventually
from tools.simulated_home.zigbee import last_will


async def becomes(node, check):
    async def holds():
        return check((await node.call("GET", "/v1/inputs/home")).json["status"])

    await eventually(holds)


def is_settled(status):
    return status["state"] == "running" and status["discovery"]["settled"] and not status["refusals"]


@pytest.mark.slow
async def test_the_session_of_a_release_gets_the_subscription_and_can_go_back(tmp_path, monkeypatch):
    monkeypatch.setattr(bridges, "OFFLINE_MS", 1)
    with closing(await asyncio.to_thread(Mosquitto)) as broker:
        await asyncio.to_thread(broker.start)
        async with released_node(tmp_path) as node:
            await node.call("PUT", "/v1/inputs/home", {"url": broker.url, "discover": True})
            await becomes(node, is_settled)
        async with running_node(tmp_path) as node:
            await becomes(node, is_settled)
            await asyncio.to_thread(broker.publish, *last_will())
            await becomes(node, lambda status: "disconnected" in status)
        async with released_node(tmp_path) as node:
            await becomes(node, is_settled)
            await asyncio.to_thread(broker.publish, "tele/plug/SENSOR", '{"ENERGY":{"Power":3}}')
            await becomes(node, lambda status: status["transferred"] == 1)
