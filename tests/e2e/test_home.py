"""One command connects a broker with a whole home, after a week of its history has been imported."""

from __future__ import annotations

import re
import time
from pathlib import Path

import pytest

from tests.support.home.connected import command, connected
from tests.support.waiting import eventually_sync
from tools.simulated_home.house import INPUT, LOW_BATTERY, Home, stream_of

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=[False, True], ids=["list of devices", "both descriptions"])
def home(request) -> Home:
    return Home(time.time(), zigbee_discovery=request.param)


@pytest.fixture(scope="module")
def node(home, tmp_path_factory):
    with connected(home, tmp_path_factory.mktemp("home")) as (started, _):
        yield started


@pytest.fixture(scope="module")
def streams(node) -> dict[str, dict]:
    return {stream["stream_id"]: stream for stream in node.call("GET", "/v1/latest")["streams"]}


def test_the_readings_continue_the_imported_streams_and_no_noise_is_stored(home, node, streams):
    assert sorted(streams) == sorted(map(stream_of, home.sensors))
    status = node.call("GET", f"/v1/inputs/{INPUT}")["status"]
    assert (status["state"], status["lost"], status["warnings"]) == ("running", 0, [])


def test_each_stream_leads_with_what_it_measures(home, streams):
    def lead(sensor):
        field = streams[stream_of(sensor)]["fields"][0]
        return None if field["diagnostic"] else (field["field"], field["unit"], field["counter"])

    assert {sensor.topic: lead(sensor) for sensor in home.sensors} == {
        sensor.topic: sensor.first and (sensor.first, sensor.unit, sensor.counter) for sensor in home.sensors
    }


def test_the_first_alarms_of_the_guide_watch_all_nine_thermometers(node):
    guide = (Path(__file__).parents[2] / "docs/guide/alarms.md").read_text(encoding="utf-8")
    for name, stream, field in {*re.findall(r"set (hot\S*) value --stream '(.+?)' --field (\S+)", guide)}:
        condition = {"kind": "value", "stream": stream, "field": field, "above": 30}
        node.call("PUT", f"/v1/alarms/{name}", {"condition": condition})
    listed = eventually_sync(lambda: command(node, "alarm", "list"), lambda listed: "warning" not in listed)
    assert sum(map(int, re.findall(r"(\d+) sensors?:", listed))) == 9
    assert "5 sensors: Bathroom climate, Bedroom climate" in listed


def test_titles_name_the_device_and_groups_its_room(home, streams):
    for device in home.devices:
        for sensor in device.sensors:
            stream = streams[stream_of(sensor)]
            # A Zigbee device has one stream, so it needs no group of its own.
            own_group = None if sensor.topic.startswith("zigbee2mqtt/") else device.name
            assert stream["title"].startswith(device.name)
            assert stream["group"] == (device.room or own_group)


def test_states_have_words_and_only_the_low_battery_warns(streams):
    words = {stream["title"]: stream["fields"][0].get("words") for stream in streams.values()}
    assert words["Front door"] == {"true": "closed", "false": "open"}
    assert words["Bathroom leak"] == {"true": "wet", "false": "dry"}
    warned = [
        name for name, stream in streams.items() if any(field.get("warning") for field in stream["fields"])
    ]
    assert warned == [f"{INPUT}/{LOW_BATTERY}"]
