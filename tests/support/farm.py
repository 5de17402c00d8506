"""A week of readings from the sensors of a small farm, for the web page's tests and its screenshot."""

from __future__ import annotations

import math
import time
from collections.abc import Iterable
from random import Random

from shoal import ANY_VERSION, NewEvent
from shoal_device.readings import Reading, Space, measured

HOUR = 60
DAY = 24 * HOUR
WEEK = 7 * DAY
BATCH_EVENTS = 500

HOSTILE_STREAM = "x<img src=x onerror=alert(1)>&a=#\u202e" + "W" * 90
HOSTILE_FIELD = '=cmd|"<b>/~.__proto__'
HOSTILE_STATE = "<i>ON</i>"


def record(store, stream: str, event_type: str, readings: Iterable[tuple[float, dict]]) -> None:
    """Append `readings`. Each is a pair of its age in minutes and its data."""
    now_us = time.time_ns() // 1000
    events = [NewEvent(event_type, data, occurred_at=now_us - int(ago * 60e6)) for ago, data in readings]
    for start in range(0, len(events), BATCH_EVENTS):
        store.streams.append(stream, ANY_VERSION, events[start : start + BATCH_EVENTS])


def every_five_minutes(oldest: int = WEEK, newest: int = 0) -> range:
    """The ages in minutes of readings taken five minutes apart, from about `oldest` to about `newest`."""
    return range(oldest - 3, newest, -5)


def daily(ago: float, middle: float, swing: float, random: Random) -> float:
    """A simulated sensor value that follows a daily cycle, plus a slower cycle for weather and random noise."""
    wave = math.cos(ago / DAY * math.tau + 1) + 0.4 * math.sin(ago / 900) + random.uniform(-0.04, 0.04)
    return round(middle + swing * wave, 1)


def record_farm(store) -> None:
    """Append about 7,000 events to six streams."""
    random = Random(1)

    def air(ages: Iterable[int], celsius: float, swing: float) -> list[tuple[float, dict]]:
        return [
            (ago, {"celsius": daily(ago, celsius, swing, random), "humidity": daily(ago, 65, -12, random)})
            for ago in ages
        ]

    # The greenhouse has one spike of 48.5 degrees.
    greenhouse = air(every_five_minutes(), 21, 6)
    greenhouse[1200][1]["celsius"] = 48.5
    record(store, "air-greenhouse", "air_measured", greenhouse)
    # The cellar's sensor has a gap of one day. Another half day of its readings is appended late, after the newest
    # ones.
    for oldest, newest in ((WEEK, 4 * DAY), (3 * DAY, DAY), (DAY // 2, 0), (DAY, DAY // 2)):
        record(store, "air-cellar", "air_measured", air(every_five_minutes(oldest, newest), 11, 1))
    # The door and the pump report only changes. The door last closed three hours ago.
    openings = [*sorted(random.sample(range(5 * HOUR, WEEK, 45), 20), reverse=True), 3 * HOUR + 20]
    door = [(ago - after, {"open": not after}) for ago in openings for after in (0, 20)]
    record(store, "door", "door_moved", door)
    runs = [
        (day * DAY - random.randrange(4 * HOUR), random.randrange(HOUR, 5 * HOUR)) for day in range(7, 0, -1)
    ]
    pump = [
        (ago - after, {"state": "OFF" if after else "ON"}) for ago, length in runs for after in (0, length)
    ]
    record(store, "pump", "switched", pump)
    # Each pair is (days ago, target temperature). The last change was two days ago.
    settings = ((6.5, 18), (6.2, 20), (4, 17), (3.9, 21), (2, 19.5))
    record(store, "thermostat", "set", [(days * DAY, {"target_celsius": value}) for days, value in settings])
    # The simulated tank sensor sent its last reading a day ago.
    levels = [(ago, {"litres": 400 + ago % (2 * DAY + 600) // 6}) for ago in every_five_minutes(WEEK, DAY)]
    record(store, "tank", "level_measured", levels)


def record_hostile(store) -> None:
    """Append an hour of readings whose names and values look like HTML or spreadsheet formulas."""
    readings = [
        (ago, {HOSTILE_FIELD: ago, "<script>": HOSTILE_STATE if ago % 2 else "=1+1"})
        for ago in every_five_minutes(HOUR)
    ]
    record(store, HOSTILE_STREAM, "<svg onload=alert(1)>", readings)


def board_reading(epoch_us: int, celsius: float) -> dict:
    """Return sample data for a board's health reading, with 2,000 network bytes received in the interval."""

    def state(received: int) -> Reading:
        disks, temperatures = {"/data": Space(1000, 420, 580)}, {"cpu": celsius}
        return Reading(
            celsius - 30, 0.4, 0, 0, 1000, 700, disks, 0, received * 9, received, 0, temperatures, 90
        )

    return measured(state(2000), state(0), epoch_us)
