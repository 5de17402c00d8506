"""Tests that removals, power cuts and late events leave a node's series as they were.

The expected series are calculated here from the appended events, without any of shoal's code.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from datetime import UTC, datetime, timedelta
from itertools import zip_longest
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from urllib.parse import urlencode
from zoneinfo import ZoneInfo

import aiohttp
import cbor2
import pytest

from shoal.model.series.runs import RunMark
from shoal.server.shoald import Shoald
from shoal.storage.dependencies import Dependencies
from shoal.testing.clock import FakeClock
from shoal.types import ANY_VERSION, CBOR, NewEvent
from tests.support.counters import added, falls
from tests.support.disk.power_cut import PowerCutDisk
from tests.support.disk.power_cut_images import build_image
from tests.support.fixtures.http_node import HttpNode, configured
from tests.support.simulation.seeds import FIRST_SEED, in_soak

MINUTE_US = 60_000_000
HOUR_US = 60 * MINUTE_US
START_US = int(datetime(2026, 10, 23, tzinfo=UTC).timestamp()) * 1_000_000
"""Two days before the clocks go back in Europe."""
IN_ORDER, LATE = "air-in-order", "air-late"
"""Only the second stream gets late events, which need not count towards an increase."""
NUMBERS = ("celsius", "low", "high", "door", "power.watts")


class Sent(NamedTuple):
    """An appended event. `numbers` and `states` are what its fields mean."""

    time_us: int
    order: int
    stream: str
    type: str
    numbers: dict[str, float]
    states: dict[str, str]


class Sensors:
    """Makes up events, and remembers them."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.sent: list[Sent] = []
        self.now_us = START_US
        self._kwh = 10.0

    def event(self, stream: str) -> NewEvent:
        random = self.random
        self.now_us += random.choice([0, 1, 5, 5, 10, 10, 20, 30, 200]) * MINUTE_US
        time_us = self.now_us
        if stream == LATE and random.random() < 0.3:
            time_us = random.randrange(START_US - HOUR_US, time_us, random.choice([1, 15 * MINUTE_US]))
        numbers = {name: random.randrange(-200, 200) / 4 for name in NUMBERS if random.random() < 0.7}
        data: dict[str, Any] = {
            name: random.choice([each, each, {"$sum": each}]) for name, each in numbers.items()
        }
        states = {}
        if "power.watts" in data and random.random() < 0.8:
            data["power"] = {"watts": data.pop("power.watts")}
        if "low" in data and random.random() < 0.3:
            data["low"] = str(numbers["low"])
        if "door" in data:
            data["door"] = door = random.choice([True, False, "ajar"])
            states["door"] = str(door).lower()
            numbers["door"] = float(door is True)
            if door == "ajar":
                del numbers["door"]
        if stream == IN_ORDER:
            data["kwh"] = numbers["kwh"] = self._meter()
        event_type = random.choice("AAB")
        self.sent.append(Sent(time_us, len(self.sent), stream, event_type, numbers, states))
        if random.random() < 0.3:
            return NewEvent(event_type, cbor2.dumps(data), data_content_type=CBOR, occurred_at=time_us)
        return NewEvent(event_type, data, occurred_at=time_us)

    def _meter(self) -> float:
        """Return a counter that is sometimes reset, and sometimes falsely zero. Otherwise it is far from zero."""
        is_reset = self._kwh > 90 or self.random.random() < 0.05
        self._kwh = 1.0 if is_reset else self._kwh + self.random.randrange(12) / 4
        return 0.0 if self.random.random() < 0.1 else self._kwh


def sums(marks: list[RunMark], amounts: list[float], query: dict[str, Any]) -> dict[int, float]:
    """Add up an amount for each of a counter's readings, in the interval to which the reading counts."""
    starts_us = {interval_start(each.time_us, query) for each in marks}
    found: dict[int, float] = defaultdict(float)
    for (time_us, *_), amount in zip(marks, amounts, strict=True):
        own_us, before_us = interval_start(time_us, query), interval_start(time_us - 1, query)
        closes = own_us != before_us and before_us in starts_us
        if query.get("from", time_us) <= time_us <= query.get("until", time_us) + closes:
            found[before_us if closes else own_us] += amount
    return found


def interval_start(time_us: int, query: dict[str, Any]) -> int:
    if "points" in query:
        length_us = -((query["from"] - query["until"]) // query["points"])
        return int(
            query["from"] + min((time_us - query["from"]) // length_us, query["points"] - 1) * length_us
        )
    if query["every"] == "1h":
        return time_us - time_us % HOUR_US
    day = datetime.fromtimestamp(time_us // 1_000_000, ZoneInfo(query["zone"])).replace(
        hour=0, minute=0, second=0
    )
    back = {"1d": 0, "1w": day.weekday(), "1mo": day.day - 1}[query["every"]]
    return int((day - timedelta(days=back)).timestamp()) * 1_000_000


def expected(sent: list[Sent], query: dict[str, Any]) -> tuple[list[dict[str, Any]], Any]:
    """Return the points of a series, and the time and value of `previous`."""
    field, states = query["field"], "states" in query
    own = [
        (each, value)
        for each in sorted(sent)
        if (each.stream, each.type) == (query.get("stream", each.stream), query.get("type", each.type))
        and (value := (each.states if states else each.numbers).get(field)) is not None
    ]
    marks = [RunMark(each.time_us, value) for each, value in own if "increase" in query]
    growth = sums(marks, added(marks), query)
    resets = sums(marks, falls(marks), query)
    intervals: dict[int, list[Any]] = defaultdict(list)
    previous = None
    for each, value in own:
        if each.time_us < query.get("from", each.time_us):
            previous = (each.time_us, value) if "previous" in query else None
        elif each.time_us <= query.get("until", each.time_us):
            low, high = (each.numbers.get(query.get(name, ""), value) for name in ("min_field", "max_field"))
            intervals[interval_start(each.time_us, query)].append((each.time_us, value, low, high))
    points = []
    for start_us, readings in intervals.items():
        times_us, values, lows, highs = zip(*readings, strict=True)
        point = {"epoch_us": start_us, "min": min(lows), "max": max(highs), "count": len(values)}
        point |= {"last": values[-1], "last_epoch_us": times_us[-1]}
        point |= {} if states else {"mean": pytest.approx(sum(values) / len(values))}
        if "increase" in query:
            point |= {"increase": pytest.approx(growth[start_us]), "reset": resets[start_us] > 0}
        points.append(point)
    return points, previous


def random_query(random: Random, now_us: int) -> dict[str, Any]:
    """Return a query whose intervals are aligned multiples of an hour."""
    stream, event_type = (
        random.choice([IN_ORDER, IN_ORDER, LATE, None]),
        random.choice([None, None, "A", "B"]),
    )
    query: dict[str, Any] = {"stream": stream, "type": event_type or (None if stream else "A")}
    if stream == IN_ORDER and random.random() < 0.6:
        query |= {"field": "kwh", "increase": "true"}
    elif random.random() < 0.25:
        query |= {"field": "door", "states": "true"}
    else:
        query["field"] = random.choice(NUMBERS)
        query |= {name: random.choice([None, *NUMBERS]) for name in ("min_field", "max_field")}
    hours = (now_us - START_US) // HOUR_US + 2
    since_us = START_US + random.randrange(-2, hours // 2 + 1) * HOUR_US
    length_us, points = random.choice([1, 2, 6, 24]) * HOUR_US, random.randint(1, min(500, hours))
    if in_points := random.random() < 0.4:
        query["points"] = points
    else:
        query["every"] = random.choice(["1h", "1d", "1d", "1w", "1mo"])
        query["zone"] = random.choice(["UTC", "Europe/Berlin", "America/New_York"])
    if in_points or random.random() < 0.7:
        query |= {"from": since_us, "until": since_us + points * length_us - random.randrange(2)}
        query["previous"] = random.choice([None, "true"])
    return {name: value for name, value in query.items() if value is not None}


async def compare(node: HttpNode, sensors: Sensors, queries: list[dict[str, Any]]) -> None:
    for query in queries:
        reply = await node.call("GET", f"/v1/series?{urlencode(query)}")
        assert reply.status == 200, (query, reply.body)
        found = reply.json
        assert (found["sampled"], found.get("rolled_up_until")) == (False, None), query
        points = [{name: value for name, value in each.items() if name != "time"} for each in found["points"]]
        previous = found.get("previous") and (found["previous"]["epoch_us"], found["previous"]["value"])
        wanted, wanted_previous = expected(sensors.sent, query)
        for point, wanted_point in zip_longest(points, wanted):
            assert point == wanted_point, urlencode(query)
        assert previous == wanted_previous, urlencode(query)


async def set_policies(store: Any, random: Random, minutes: int) -> None:
    """Set three overlapping policies with random limits. The first rolls up both streams."""
    for pattern, roll_up_minutes in (("air-*", minutes), (LATE, random.choice([0, 20, 1440])), ("*", 0)):
        limit = random.choice(
            [
                {"max_count": random.randint(1, 100)},
                {"max_bytes": random.randint(1_000, 20_000)},
                {"max_age_ms": random.randint(40, 75) * 86_400_000},
            ]
        )
        await store.retention.set(pattern, roll_up_ms=roll_up_minutes * 60_000, force=True, **limit)


async def remove_some(store: Any, sensors: Sensors) -> None:
    random = sensors.random
    stream = random.choice([IN_ORDER, LATE])
    bound = random.choice(
        [
            {"keep_versions": random.randint(1, 60)},
            {"before": random.randint(START_US, sensors.now_us)},
            {"before_version": random.randint(1, len(sensors.sent) // 2), "limit": random.randint(1, 20)},
        ]
    )
    await asyncio.gather(
        store.streams.scavenge(stream, require_snapshot=False, **bound),
        *[store.retention.enforce() for _ in range(random.randrange(2))],
    )


async def live(disk: PowerCutDisk, clock: FakeClock, sensors: Sensors, minutes: int) -> tuple[range, int]:
    """Run a node that gets events and removes some, and compare series before, during and after the removals.

    Return the entries of the disk's log after the last append, and the number of events that are gone.
    """
    random = sensors.random
    dependencies = Dependencies(clock=clock, files=disk.files, vfs=disk.vfs_name)
    config = configured(disk.root, {"storage.commit_rows": random.choice([7, 5_000])})
    async with Shoald(config, dependencies) as shoald, aiohttp.ClientSession() as session:
        node, store = HttpNode(shoald.urls[0], session), shoald._node.store("main")
        await compare(node, sensors, [random_query(random, sensors.now_us) for _ in range(4)])
        await set_policies(store, random, minutes)
        for _ in range(2):
            for stream in (IN_ORDER, LATE) * 3:
                events = [sensors.event(stream) for _ in range(random.randint(1, 16))]
                await store.streams.append(stream, ANY_VERSION, events)
            acknowledged = len(disk.log.entries)
            store._context.steady_us()
            clock.advance(25 * 3_600_000)  # Limits by age wait until the clock has been steady for a day.
            queries = [random_query(random, sensors.now_us) for _ in range(4)]
            await compare(node, sensors, queries)
            for _ in range(2):
                await asyncio.gather(remove_some(store, sensors), compare(node, sensors, queries[:2]))
                if random.random() < 0.5:
                    await shoald._node.hold()
            await compare(node, sensors, queries)
        kept = [await store.streams.read(stream, 0, 10_000) for stream in (IN_ORDER, LATE)]
    return range(acknowledged, len(disk.log.entries) + 1), len(sensors.sent) - sum(map(len, kept))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "runs"),
    [
        (FIRST_SEED, 2),
        *(
            pytest.param(FIRST_SEED + 1 + each, 4, marks=pytest.mark.slow)
            for each in range(in_soak(39, otherwise=3))
        ),
    ],
)
async def test_series_survive_removals_power_cuts_and_late_events(
    seed: int, runs: int, tmp_path: Path
) -> None:
    random, clock = Random(seed), FakeClock()
    sensors = Sensors(random)
    intervals = random.sample([15, 30, 60], 2)
    for run in range(runs):
        disk = await asyncio.to_thread(PowerCutDisk, tmp_path / str(run))
        try:
            cuts, gone = await live(disk, clock, sensors, intervals[2 * run // runs])
        finally:
            disk.close()
        await asyncio.to_thread(build_image, disk.log, tmp_path / str(run + 1), random.choice(cuts), seed)
    assert gone > len(sensors.sent) / 10
