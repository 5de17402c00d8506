"""Alarms tell apart the streams that share a title, and warn of probes that share a stream."""

from __future__ import annotations

import pytest

from shoal.model.descriptions.overrides import OverrideChange
from shoal.model.descriptions.types import StreamDescription
from shoal.sensors import namesakes
from shoal.store.state import memory
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.alarms import stepped

BARN, SHOP = "barn/zigbee2mqtt/freezer", "shop/zigbee2mqtt/freezer"
WARM = {"kind": "value", "field": "celsius", "above": 0}


@pytest.fixture
async def node(tmp_path):
    async with stepped(tmp_path, FakeClock()) as made:
        yield made


async def told(node, stream, value):
    await node.add(stream, value)
    (message,) = await node.after(120)
    return message


async def surveyed(node):
    await node.after(1)
    await node.alarms.get("a")._sensors.survey()
    await node.after()
    return node.alarms.get("a").view()


async def test_an_unwatched_namesake_counts_while_it_exists_and_needs_no_listing(node, monkeypatch):
    await node.set(WARM | {"stream": "barn/*"})
    monkeypatch.delattr(namesakes, "_listed")
    assert "Freezer is 5" in await told(node, BARN, 5)
    await node.add(SHOP, 5)
    assert "Freezer (barn) is -5" in await told(node, BARN, -5)
    await node.store.streams.delete(SHOP)
    assert "Freezer is 5" in await told(node, BARN, 5)
    await node.add(SHOP, 5)
    assert "Freezer (barn) is -5" in await told(node, BARN, -5)


async def test_described_and_chosen_titles_count_and_may_be_long(node):
    title = "x" * 80
    await node.set(WARM)
    await node.add("two", -5)
    await node.store.descriptions.replace("home", {"devices": [StreamDescription("one", title)]})
    await node.store.descriptions.change_override("two", OverrideChange(title=title))
    assert f"{title} (one) is" in await told(node, "one", 5)
    await node.store.descriptions.change_override("two", OverrideChange(title="Other"))
    assert f"{title} is" in await told(node, "one", -5)


@pytest.mark.parametrize("remembered", [1, 100])
async def test_many_streams_without_titles_displace_no_sensor(node, monkeypatch, remembered):
    monkeypatch.setattr(namesakes, "MAX_STREAMS", 3)
    monkeypatch.setattr(memory, "STREAM_CHANGES_REMEMBERED", remembered)
    await node.set(WARM)
    for name in ("a1", "a2", "a3", BARN):
        await node.add(name, -5)
    assert "Freezer (shop) is" in await told(node, SHOP, 5)


async def test_entities_are_compared_by_their_latest_friendly_names(node):
    await node.set(WARM)
    for entity, title, count in [("a", "Air", 0), ("b", "Air", 2), ("b", "Loft", 0)]:
        point = NewEvent("point", {"celsius": -1, "friendly_name_str": title})
        await node.store.streams.append(f"C,domain=sensor,entity_id={entity}", ANY_VERSION, [point])
        assert len((await surveyed(node)).sensors.qualifiers) == count


async def test_a_silence_and_its_end_name_the_site(node):
    await node.add(BARN, 1)
    await node.add(SHOP, 1)
    await node.set({"kind": "silent", "stream": SHOP}, for_s=600)
    assert "firing: Freezer (shop) has had no event" in (await node.after(601))[0]
    assert await told(node, SHOP, 1) == "over: Freezer (shop) gets events again"


async def test_a_lost_sensor_does_not_pass_for_its_namesake(node):
    await node.add(SHOP, -1)
    await node.add(BARN, -1)
    await node.set(WARM | {"stream": BARN})
    await node.after(3 * 86_400)
    await surveyed(node)
    (lost,) = node.alarms.findings()
    assert str(lost).startswith("Freezer (barn) has been silent")
    assert lost.data["title"] == "Freezer"
    await node.store.streams.delete(BARN)
    await surveyed(node)
    assert f"Freezer ({BARN}) has no readings" in str([*node.alarms.findings()][-1])


async def test_a_problem_alarm_names_the_site_and_a_new_namesake_is_no_new_incident(node):
    async def problems():
        await surveyed(node)
        node.found["n1"] = [*node.alarms.findings()]
        return await node.after(120)

    await node.add(BARN, -1)
    await node.set(WARM | {"stream": BARN})
    await node.set({"kind": "problem", "warnings": True}, name="problems")
    await node.after(3 * 86_400)
    assert "Freezer has been silent" in (await problems())[0]
    await node.add(SHOP, -1)
    assert await problems() == []
    await node.add(BARN, -1)
    assert await problems() == ["over: Freezer (barn) reports again"]


async def test_a_second_type_warns_until_the_alarm_names_one(node):
    await node.add("chip", 5, kind="top")
    await node.add("other", -5, kind="bottom")
    assert (await node.set(WARM, for_s=60)).warning is None
    await node.add("chip", -5, kind="bottom")
    assert await node.after(61) == []
    assert "several types (bottom, top) carry celsius in chip," in node.alarms.get("a").view().warning
    assert (await node.set(WARM | {"types": ["top", "bottom"]}, for_s=60)).warning is None
    assert (await surveyed(node)).warning is None
    assert (await node.set(WARM | {"types": ["top"]}, for_s=60)).warning is None
    assert (await told(node, "chip", -5)).startswith("firing")


async def test_a_type_that_is_no_longer_sent_does_not_warn(node):
    await node.add("chip", -5, ago_s=2 * 86_400, kind="old")
    await node.add("chip", -5, kind="new")
    await node.set(WARM)
    assert (await surveyed(node)).warning is None
