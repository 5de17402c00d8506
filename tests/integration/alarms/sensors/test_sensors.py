"""Value alarms share the tiles' idea of a sensor: its words, its names, and when it is lost."""

from __future__ import annotations

import pytest

from shoal.features.alarms.sensors import watched_sensors
from shoal.model.descriptions.overrides import OverrideChange
from shoal.model.descriptions.types import FieldDescription, StreamDescription
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, NewEvent
from tests.support.fixtures.alarms import HOT, stepped

DAY = 86_400
OVEN = HOT | {"stream": "oven"}
WINDOW = {"value": FieldDescription(quantity="window", on="ON", off="OFF")}


@pytest.fixture
async def node(tmp_path):
    async with stepped(tmp_path, FakeClock()) as made:
        yield made


def state(field, equals):
    return {"kind": "value", "field": field, "equals": equals}


async def send(node, stream, **data):
    await node.store.streams.append(stream, ANY_VERSION, [NewEvent("message", data)])


async def announce(node, *descriptions):
    await node.store.descriptions.replace("home", {"devices": descriptions})


async def lost(node, after_s=1):
    await node.after(after_s)
    await node.alarms.get("a")._sensors.survey()
    await node.after()
    return "\n".join(str(each) for each in node.alarms.findings() if each.level == "warning")


@pytest.mark.parametrize(
    ("field", "word", "harmless", "alarming"),
    [("contact", "open", True, False), ("water_leak", "Wet", 0, 1.0), ("smoke", "detected", "OFF", "ON")],
)
async def test_an_alarm_takes_the_word_of_the_tile(node, field, word, harmless, alarming):
    await send(node, "hall", **{field: harmless})
    assert (await node.set(state(field, word))).warning is None
    assert await node.after() == []
    await send(node, "hall", **{field: alarming})
    assert await node.after() == [f"firing: {field} in hall is {word.lower()}"]


async def test_an_unknown_word_warns_until_a_description_explains_it(node):
    await send(node, "loft", value="ON")
    assert "set `equals` to ON or OFF" in (await node.set(state("value", "open"))).warning
    await announce(node, StreamDescription("loft", "Skylight", fields=WINDOW))
    assert await node.after() == ["firing: Window in Skylight is open"]
    assert node.alarms.get("a").view().warning is None
    assert "open (ON) or closed (OFF)" in (await node.set(state("value", "ajar"))).warning


async def test_a_sensor_that_sends_other_states_than_it_announced_does_not_pass_for_ok(node):
    await announce(node, *(StreamDescription(name, fields=WINDOW) for name in ("hall", "loft")))
    await send(node, "hall", value="OFF")
    await send(node, "loft", value="Closed")
    assert (await node.set(state("value", "open"))).warning is None
    await send(node, "loft", value="Open")
    assert await node.after() == ["firing: Window (loft) is Open"]
    await send(node, "hall", value="on")
    await node.after()
    assert 'value in hall is "on" instead of ON or OFF' in node.alarms.get("a").view().warning
    await send(node, "hall", value="OFF")
    await node.after()
    assert node.alarms.get("a").view().warning is None


@pytest.mark.parametrize(("wanted", "value"), [("ON", "on"), ("False", "false"), ("rinse", "idle")])
async def test_a_text_warns_unless_the_field_has_taken_it(node, wanted, value):
    await send(node, "washer", phase=value)
    alarm = await node.set(state("phase", wanted))
    assert not alarm.firing
    assert f'not known to take "{wanted}"' in alarm.warning
    await send(node, "washer", phase=wanted)
    await send(node, "washer", phase=value)
    assert (await node.set(state("phase", wanted), name="later")).warning is None


async def test_a_door_of_home_assistant_has_its_words_and_may_rest(node):
    stream = "state,domain=binary_sensor,entity_id=back"
    point = {"device_class_str": "door", "friendly_name_str": "Back door"}
    await send(node, stream, state="off", value=0, **point)
    await node.set(state("state", "open"))
    assert not await lost(node, 9 * DAY)
    await send(node, stream, state="on", value=1, **point)
    assert await node.after() == ["firing: Back door is open"]


async def test_a_notification_has_the_title_the_label_and_the_unit(node):
    await announce(node, StreamDescription("oven", "Bakery"))
    await node.set(HOT)
    await node.add("oven", 40)
    assert await node.after() == ["firing: Temperature in Bakery is 40 °C, above 30 °C"]


@pytest.mark.slow
async def test_working_sensors_are_read_together_and_a_silent_one_is_found_on_time(node, monkeypatch):
    reads, read = [], watched_sensors.read_latest
    monkeypatch.setattr(watched_sensors, "read_latest", lambda *a, **k: reads.append(a) or read(*a, **k))
    await node.set(HOT)
    for second in range(200):
        if second == 20:
            reads.clear()
        await node.add(f"room-{second % 10}", 20)
        assert not await lost(node)
    assert 2 <= len(reads) <= 7
    for second in range(200, 251):
        if second % 10:
            await node.add(f"room-{second % 10}", 20)
        assert ("room-0" in await lost(node)) == (second + 1 >= 190 + 60)


async def test_a_silent_sensor_is_a_finding_until_it_reports_or_is_hidden(node):
    await node.set(HOT)
    for _ in range(5):
        await node.add("oven", 20)
        await node.add("kiln", 20)
        assert not await lost(node, 60)
    assert (await lost(node, 180)).count("silent since") == 2
    assert "1 more, such as oven" in node.alarms.get("a").view().warning
    await node.add("oven", 20)
    await node.store.descriptions.change_override("kiln", OverrideChange(hidden=True))
    assert not await lost(node)


async def test_a_contact_may_rest_unless_its_heartbeat_stops(node):
    await send(node, "plain", contact=True)
    await send(node, "radio", contact=True, battery=90)
    await node.set(state("contact", "open"))
    for _ in range(3):
        assert not await lost(node, DAY)
        await send(node, "radio", battery=90)
    (finding,) = (await lost(node, 2 * DAY)).splitlines()
    assert finding.startswith("radio has been silent since 2027-01-04")


@pytest.mark.parametrize("remedy", [HOT, HOT | {"stream": "stove"}])
async def test_a_renamed_sensor_is_lost_until_the_alarm_matches_its_new_stream(node, remedy):
    await node.add("oven", 20)
    await node.set(OVEN)
    assert not await lost(node)
    await announce(node, StreamDescription("stove", continues="oven"))
    assert "the alarm's stream to stove" in await lost(node, 2 * DAY)
    await node.add("stove", 20)
    await node.set(remedy)
    assert not await lost(node)


async def test_a_first_reading_that_arrives_during_a_survey_is_no_loss(node, monkeypatch):
    read = watched_sensors.read_latest

    async def overtaken(*arguments, **options):
        found = await read(*arguments, **options)
        await node.add("oven", 20)
        return found

    await node.set(OVEN)
    monkeypatch.setattr(watched_sensors, "read_latest", overtaken)
    sensors = node.alarms.get("a")._sensors
    sensors._sensors["oven"].due_ms = 0
    await sensors.survey()
    assert sensors.losses() == {}


async def test_a_removed_sensor_stays_lost_after_a_restart_until_it_reports(tmp_path):
    clock = FakeClock()
    async with stepped(tmp_path, clock) as node:
        await announce(node, StreamDescription("oven", "Bakery"))
        await node.add("oven", 20)
        await node.set(OVEN)
        assert not await lost(node)
        await announce(node)
        assert "was removed" in await lost(node)
    async with stepped(tmp_path, clock) as node:
        assert "was removed" in await lost(node)
        await node.add("oven", 20)
        assert not await lost(node)
        await node.store.streams.delete("oven")
        assert "events were removed" in await lost(node)


@pytest.mark.parametrize(
    ("declared", "first", "reading", "shown"),
    [(None, 0, 1400, "1400 ppm"), (None, 900, 60, "60"), (None, 5, 60, "60"), ("ppm", 0, 60, "60 ppm")],
)
async def test_the_unit_of_co2_follows_the_reading_in_the_message(node, declared, first, reading, shown):
    await announce(node, StreamDescription("lab", "Lab", fields={"co2": FieldDescription(unit=declared)}))
    await send(node, "lab", co2=first)
    limit = {"above": 50} if first < reading else {"below": 100}
    await node.set({"kind": "value", "field": "co2", **limit})
    await lost(node)
    await send(node, "lab", co2=reading)
    [message] = await node.after()
    assert message.replace(",", "").startswith(f"firing: CO2 in Lab is {shown}")
    assert ("ppm" in message) == ("ppm" in shown)
