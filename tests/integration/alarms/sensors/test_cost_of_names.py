"""An alarm searches and describes a stream only when that can show something new."""

from __future__ import annotations

import pytest

from shoal.features.alarms.sensors import watched_sensors
from shoal.features.alarms.sensors.shared_streams import SharedStreams
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.alarms import HOT, stepped


@pytest.fixture
async def lab(tmp_path):
    async with stepped(tmp_path, FakeClock()) as made:
        await made.set(HOT)
        yield made


def counted(monkeypatch, owner, name):
    calls = []
    original = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *a: calls.append(a) or original(*a))
    return calls


async def send(lab, stream, *messages):
    await lab.store.streams.append(stream, ANY_VERSION, [NewEvent("read", each) for each in messages])
    return await lab.after(1)


async def test_an_order_that_keeps_its_id_is_never_searched_and_is_described_once(lab, monkeypatch):
    searches = counted(monkeypatch, SharedStreams, "search")
    described = counted(monkeypatch, watched_sensors, "shown_value")
    for newest in range(10):
        for order in range(max(0, newest - 3), newest + 1):
            await send(lab, f"order-{order}", {"id": order, "celsius": 40})
    assert searches == []
    # A stream is described again once the list of titles has it.
    assert len(described) <= 2 * 10


async def test_sensors_that_take_turns_are_searched_again_only_for_a_further_name(lab, monkeypatch):
    each_sensor = [{"id": number, "celsius": 20 + number} for number in range(12)]
    await send(lab, "radios", *each_sensor * 12)
    searches = counted(monkeypatch, SharedStreams, "search")
    for _ in range(20):
        assert await send(lab, "radios", *each_sensor) == []
    assert searches == []
    await send(
        lab, "radios", {"id": 1, "node": "barn", "celsius": 20}, {"id": 1, "node": "shed", "celsius": 20}
    )
    assert lab.alarms.get("a")._sensors.shared.paths("radios") == (("id",), ("node",))
