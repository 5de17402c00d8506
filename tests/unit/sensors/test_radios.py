"""A radio is missed soon although it repeats and loses packets, and sensors that may pause are not taken for one."""

from __future__ import annotations

import random
from itertools import accumulate

import pytest

from shoal.model.descriptions.types import Override, StreamDescription
from shoal.sensors.latest.field_index import FieldIndex, Sample
from shoal.sensors.latest.fields import LatestStream, Wanted, latest_fields
from shoal.sensors.latest.radio import packets_to_judge
from shoal.sensors.shown import shown

HOUR, DAY = 3_600, 86_400


def limit_s(name, packets, stream="s"):
    """Return the longest normal pause of a field. Each packet is a time in seconds and its data."""
    times = tuple(10**15 + round(at * 1e6) for at, _ in reversed(packets[-256:]))
    events = [("t", Sample(at, -n, 0, at, packets[-1 - n][1])) for n, at in enumerate(times[:16])]
    fields = latest_fields(
        events, FieldIndex(), Wanted(needed={name}), 0, times[: packets_to_judge(times[:16])]
    )
    tile = shown(LatestStream(stream, 0, "", times[0], 0, fields), StreamDescription(stream), Override())
    (field,) = (each for each in tile.fields if each.field == name)
    return field.silent_after_us and field.silent_after_us / 1e6


def thermometer(readings, copies=1, is_lost=lambda reading, copy: False):
    return [
        (50 * n + 0.3 * copy, {"id": 7, "celsius": 6 + n // 3 % 9})
        for n in range(readings)
        for copy in range(copies)
        if not is_lost(n, copy)
    ]


def changes(pauses, data):
    return [(at, data(n)) for n, at in enumerate(accumulate(pauses))]


@pytest.mark.parametrize("copies", [1, 2, 3, 6])
@pytest.mark.parametrize("readings", [4, 100])
def test_copies_count_once(copies, readings):
    assert limit_s("celsius", thermometer(readings, copies)) == 175


@pytest.mark.parametrize("copies", [1, 3])
@pytest.mark.parametrize("every", [3, 4, 40])
def test_a_radio_that_loses_readings_may_miss_twelve(copies, every):
    assert limit_s("celsius", thermometer(110, copies, lambda n, _: n % every == 0)) == 625


def test_neither_an_outage_nor_losses_long_ago_make_a_sensor_lossy():
    assert limit_s("celsius", thermometer(100, 1, lambda n, _: 80 < n < 90)) == 175
    assert limit_s("celsius", thermometer(100, 1, lambda n, _: n < 50 and n % 3 == 0)) == 175


def test_a_station_may_send_its_temperature_in_every_second_message():
    packets = [(at, data if at // 50 % 2 else {"wind": 3}) for at, data in thermometer(99, 3)]
    assert limit_s("celsius", packets) == 350


def test_a_fast_sensor_sends_no_copies():
    assert limit_s("a", changes([0.5] * 300, lambda n: {"a": 1})) == 60


@pytest.mark.slow
@pytest.mark.parametrize(("copies", "are_lost_together"), [(1, True), (2, False), (3, False), (3, True)])
def test_a_month_with_30_percent_of_the_packets_lost_has_no_false_warning(copies, are_lost_together):
    rng, readings = random.Random(1), 30 * DAY // 50
    lost = [[rng.random() < 0.3 for _ in range(copies)] for _ in range(readings)]
    packets = thermometer(readings, copies, lambda n, copy: lost[n][0 if are_lost_together else copy])

    def limit_at(at):
        return limit_s("celsius", packets[max(0, at - 256) : at])

    pauses = {at: packets[at][0] - packets[at - 1][0] for at in range(1, len(packets))}
    assert [at for at, pause in pauses.items() if pause > 160 and pause >= limit_at(at)] == []
    assert max(map(limit_at, range(200, len(packets), 200))) < 630


UNEVEN = [3, 40, 7, 2, 95, 11, 5, 23] * 8
ON_A_GRID = [10, 10, 20, 10, 30] * 12


@pytest.mark.parametrize(
    ("name", "packets"),
    [
        ("contact", changes([600, 0.2, 0.2] * 20, lambda n: {"contact": n // 3 % 2 == 0, "voltage": 3})),
        ("brightness", changes([1, 1, 2, 1, 3] * 12, lambda n: {"state": "ON", "brightness": n})),
        (
            "brightness",
            changes([p for each in UNEVEN for p in (each * 600, *[0.3] * 5)], lambda n: {"brightness": n}),
        ),
        ("power", changes(ON_A_GRID, lambda n: {"state": "ON", "power": 60 + n})),
        ("level", changes([6 * each for each in ON_A_GRID], lambda n: {"level": n})),
        ("voltage", changes(UNEVEN, lambda n: {"power": 63 - n, "voltage": 230 + n % 3})),
        ("pv_voltage", changes(UNEVEN, lambda n: {"pv_voltage": 63.02 - n})),
        ("MaxChargeVoltage", changes(UNEVEN, lambda n: {"MaxChargeVoltage": 14 + n % 2})),
    ],
    ids=[
        "door",
        "dimmer",
        "quick dimmer",
        "load",
        "changes",
        "plug that is off",
        "inverter at night",
        "setting",
    ],
)
def test_what_may_pause_is_never_missed(name, packets):
    assert limit_s(name, packets) is None


@pytest.mark.parametrize(
    ("stream", "name"),
    [
        ("boat/N/a/battery/512/Dc/0/Voltage", "value"),
        ("s", "voltage"),
        ("s", "battery_voltage"),
        ("s", "house_volts"),
    ],
)
def test_a_voltage_is_missed_after_a_day(stream, name):
    assert limit_s(name, changes(UNEVEN, lambda n: {name: 12 + n / 100}), stream) == 25 * HOUR
