"""Tests that the discovery of an input keeps what it has learnt on another thread."""

from __future__ import annotations

import asyncio
import json
import threading

from shoal.features.connectors.connector import Activity, ConnectorContext
from shoal.features.connectors.definitions import InputDefinition
from shoal.features.connectors.mqtt import discoverer
from shoal.features.connectors.mqtt.mapping import Mapping
from shoal.features.connectors.mqtt.packets import Message
from shoal.testing.clock import FakeClock
from shoal.testing.memory_store import MemoryStore
from tests.support.waiting import TIMEOUT_S


async def test_a_large_description_counts_although_the_connection_broke_while_it_was_read(monkeypatch):
    read = discoverer._read
    has_read, may_return = threading.Event(), threading.Event()

    def held(*arguments):
        result = read(*arguments)
        has_read.set()
        may_return.wait(TIMEOUT_S)
        return result

    monkeypatch.setattr(discoverer, "_read", held)
    monkeypatch.setattr(discoverer, "_INLINE_BYTES", 0)
    clock = FakeClock()
    store = MemoryStore("main", clock)
    definition = InputDefinition("mqtt://broker", ("end",), discover=True)
    context = ConnectorContext("home", "id", store, clock, Activity("input", clock), b"null", None)
    discovery = discoverer.Discoverer(definition, Mapping("home", definition, store.limits), context)
    await discovery.load()
    payload = json.dumps({"stat_t": "barn/state"}).encode()
    messages = [Message(b"homeassistant/sensor/barn/config", payload, len(payload), retained=True)]

    reading = asyncio.create_task(discovery.read(messages))
    await asyncio.to_thread(has_read.wait, TIMEOUT_S)
    reading.cancel()
    may_return.set()
    await asyncio.wait([reading])
    # The next connection fetches the retained description again, which is no news to the inventory.
    await discovery.read(messages)
    await discovery.save()
    assert "barn/state" in discovery.filters
    assert [*await store.descriptions.of_input("home")] == ["homeassistant/sensor/barn/config"]
