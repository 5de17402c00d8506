"""Tests that damage to a node's records of microcontrollers affects few devices, and gives a helpful error."""

import asyncio
import random

import aiohttp
import pytest

from shoal.errors import NoLeader
from shoal.features.devices import discovery_responder, registry
from shoal.features.devices.registry import Device, Keys, Registry
from shoal.model.encoding.names import PRIVATE_PREFIX
from shoal.model.machine.commands import AppendAndSave, SaveSnapshot
from shoal.server.shoald import Shoald
from tests.support.fakes.device_sender import Sender
from tests.support.fixtures.http_node import HttpNode, configured


async def damage(shoald, name, change):
    """Overwrites the internal document `name`. `change` maps its current content and secrets to the new ones."""
    context = shoald._node.store("main").documents._context
    document_id = PRIVATE_PREFIX + name
    saved = await context.read_applied(context.queries.snapshots, document_id, None, True)
    content, secrets = change(saved[0].data_raw, saved[0].metadata_raw) if saved else change(b"", None)
    document = SaveSnapshot(
        "main", document_id, saved[0].version + 1 if saved else 1, content, metadata=secrets
    )
    await context.submit(AppendAndSave("main", [], document=document, urgent=False), document_id, 0)


@pytest.fixture
async def devices(tmp_path):
    async with Shoald(configured(tmp_path)) as shoald, aiohttp.ClientSession() as session:
        node = HttpNode(shoald.urls[0], session)
        yield shoald, node, await Sender(node, "pump").register(), await Sender(node, "valve").register()


@pytest.mark.parametrize(
    "change",
    [
        lambda public, keys: (public.replace(b'"pump":["default"', b'"pump":[7'), keys),
        lambda public, keys: (public.replace(b'"pump":[', b'"pump":\xff'), keys),
        lambda public, keys: (public, keys.replace(b'"pump":["', b'"pump":[\0')),
    ],
    ids=["wrong type", "broken JSON", "broken key"],
)
async def test_a_damaged_entry_stops_one_device_until_it_is_registered_again(devices, change):
    shoald, node, pump, valve = devices
    await damage(shoald, "devices/registry", change)
    assert await valve.send(1) == (200, 1)
    assert (await pump.post("hello")).status == 401
    listed = (await node.call("GET", "/v1/mp/devices")).json
    assert [each["last_error"] for each in listed["devices"]] == [listed["problem"], None]
    assert "shoal mp provision" in listed["problem"]
    await pump.register()
    assert await pump.send(1) == (200, 1)
    assert "problem" not in (await node.call("GET", "/v1/mp/devices")).json


async def test_a_completely_lost_registry_is_reported(devices):
    shoald, node, pump, _ = devices
    await damage(shoald, "devices/registry", lambda *_: (b"\0\0", b"\0\0"))
    assert "damaged" in (await node.call("GET", "/v1/mp/devices")).json["problem"]
    await pump.register()
    assert await pump.send(1) == (200, 1)


async def test_damaged_marks_and_targets_neither_stop_a_device_nor_repeat_its_events(devices, caplog):
    shoald, _, pump, _ = devices
    await pump.send(1, 2)
    for name in ("devices/marks/pump", "devices/targets"):
        await damage(shoald, name, lambda *_: (b"[\xff", None))
    assert await pump.send(1, 2, 3) == (200, 3)
    assert await pump.stored() == [1, 2, 3]
    assert "which events were received from device 'pump' is damaged" in caplog.text
    assert "list of releases is damaged" in caplog.text


def test_a_damaged_byte_affects_at_most_two_devices():
    devices = {f"d{n}": Device("default", ('a,"b":',), Keys(bytes([n]) * 32)) for n in range(5)}
    chance = random.Random(1)
    for _ in range(500):
        parts = [*map(bytearray, registry._encode(devices))]
        part = chance.choice(parts)
        part[chance.randrange(len(part))] = chance.randrange(256)
        found = registry._decode(*map(bytes, parts)).devices
        assert sum(found.get(name) == device for name, device in devices.items()) >= 3


async def test_discovery_waits_for_a_leader_without_failing(tmp_path, monkeypatch):
    monkeypatch.setattr(discovery_responder, "POLL_S", 0)
    asked = asyncio.Queue()

    def store():
        asked.put_nowait(None)
        raise NoLeader("not yet")

    running = asyncio.create_task(
        discovery_responder.Responder(Registry(store), configured(tmp_path), ["http://127.0.0.1:1"]).run()
    )
    async with asyncio.timeout(5):
        await asked.get()
        await asked.get()
    assert running.cancel()
