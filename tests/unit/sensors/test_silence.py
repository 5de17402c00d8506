"""Each field is judged by its usable readings."""

from __future__ import annotations

import pytest

from shoal.model.descriptions.types import Override, StreamDescription
from shoal.sensors.latest.field_index import FieldIndex, Sample
from shoal.sensors.latest.fields import LatestStream, Wanted, latest_fields
from shoal.sensors.shown import shown

DAY = 86_400
WASH = [(10, {"power": 500 + n, "energy": n + 1, "state": "ON", "linkquality": 80}) for n in range(20)]
OFF = WASH[-1][1] | {"power": 0}
STEADY = [(300, {"celsius": -n, "uptime": 1}) for n in range(1, 21)]
UNEVEN = [(pause, {"celsius": pause}) for pause in (50, 4_000, 700, 9_000, 100)]
DOOR = [(600, {"contact": n % 2 == 0, "battery": 90}) for n in range(6)]
ALIVE = [(300, {"uptime": 1})]


def is_silent(name, messages, after_s=0):
    """Each message is a pair of the seconds since the previous one and its data."""
    at, events, index = 10**15, [], FieldIndex()
    for n, (pause_s, data) in enumerate(messages):
        at += pause_s * 10**6
        events.insert(0, ("t", Sample(at, n, n, at, data)))
    index.add(events)
    stream = LatestStream("s", 0, "", at, 0, latest_fields(events[:16], index, Wanted(needed={name})))
    (field,) = (
        each for each in shown(stream, StreamDescription("s"), Override()).fields if each.field == name
    )
    return field.silent_at_us is not None and field.silent_at_us <= at + after_s * 10**6


@pytest.mark.parametrize(
    "failure", [{}, *({"celsius": each} for each in (None, "unavailable", "offline", "E", ""))]
)
def test_a_steady_probe_is_silent_from_its_fourth_missed_reading_until_its_next_one(failure):
    for count in range(1, 20):
        messages = STEADY + [(300, {"uptime": 1} | failure)] * count
        assert is_silent("celsius", messages) == (count >= 4)
        assert not is_silent("celsius", messages + STEADY[:1])


def test_a_probe_is_silent_although_it_stuttered_or_its_device_has_another_pace():
    assert is_silent("celsius", STEADY + ALIVE + STEADY[:1] + ALIVE * 40)
    assert is_silent("celsius", STEADY + [(20, {"uptime": 1})] * 60)


@pytest.mark.parametrize(("name", "changes"), [("celsius", UNEVEN), ("contact", DOOR)])
@pytest.mark.parametrize("failure", [None, "unavailable", "error"])
def test_changes_hold_while_the_device_lives_unless_the_latest_is_unusable(name, changes, failure):
    assert not is_silent(name, changes + ALIVE * 400)
    failed = [*changes, (500, {name: failure})]
    assert not is_silent(name, failed, 59)
    assert is_silent(name, failed, 60)
    assert is_silent(name, failed + ALIVE * 40)
    assert is_silent(name, failed + [(1, {name: failure})] * 70)


def test_a_few_changes_that_are_roughly_even_are_no_pace():
    assert not is_silent(
        "level", [(pause, {"level": pause}) for pause in (1, 800, 1_000, 1_300)] + ALIVE * 40
    )


@pytest.mark.parametrize("name", ["power", "energy", "state"])
def test_a_plug_may_rest_but_not_stop_its_regular_reports(name):
    assert not is_silent(name, [*WASH, (10, OFF)], 9 * DAY)
    assert not is_silent(name, [*WASH, (10, OFF), *ALIVE * 40])
    assert is_silent(name, WASH, 60)
    assert is_silent(name, WASH + [(10, OFF)] * 3, 60)


def test_an_idle_plug_has_its_own_pace():
    for count in range(1, 20):
        messages = WASH + [(300, OFF)] * count
        assert not is_silent("power", messages, 1_000)
        assert is_silent("power", messages, 1_100) == (count > 2)


def test_a_door_rests_unless_it_has_shown_a_heartbeat():
    assert not is_silent("contact", DOOR, 9 * DAY)
    assert is_silent("contact", [*DOOR, (9_000, DOOR[-1][1])], 2 * DAY)


def test_a_thermometer_does_not_rest_at_zero():
    assert is_silent("celsius", [*STEADY, (300, {"celsius": 0})], 1_100)


@pytest.mark.parametrize("watts", [0.4, 60])
def test_a_load_holds_after_a_burst_unless_the_messages_go_on_at_its_pace(watts):
    burst = [*WASH, (10, OFF | {"power": watts})]
    assert is_silent("power", burst, 200) == (watts == 60)
    for count in range(1, 20):
        assert not is_silent("power", burst + ALIVE * count, 200)
        assert is_silent("power", WASH + [(10, {"uptime": 1})] * count, 60)
        assert is_silent("level", [(10, {"level": data["power"]}) for _, data in burst] + ALIVE * count)


def test_a_plug_that_has_repeated_its_zeros_does_not_rest():
    for zeros in (1, 2):
        assert is_silent("power", [(10, OFF)] * 9 + WASH[:8] + [(10, OFF)] * zeros, 60)
