"""`store.series` returns a field over time."""

from __future__ import annotations

import asyncio
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from zoneinfo import ZoneInfo

import pytest

from shoal import ANY_VERSION, NewEvent, Series, SeriesPoint
from shoal.errors import InvalidRequest
from shoal.store.api import Store

HOUR = timedelta(hours=1)
MIDNIGHT = datetime(2024, 10, 25, 22, tzinfo=UTC)
"""The start of a Saturday in Berlin. The Sunday has 25 hours."""


def micros(time: datetime) -> int:
    return int(time.timestamp()) * 10**6


async def record(store, values, start=MIDNIGHT, step=HOUR) -> None:
    events = [NewEvent("read", {"kwh": each}, occurred_at=start + n * step) for n, each in enumerate(values)]
    await store.streams.append("meter", ANY_VERSION, events)


async def test_a_point_has_the_statistics_of_its_interval(store):
    await record(store, [3, 9, 6], step=HOUR / 4)
    point = SeriesPoint(MIDNIGHT, micros(MIDNIGHT), 3, 9, 6, 6, micros(MIDNIGHT + HOUR / 2), 3)
    assert await store.series("meter", "kwh", every="1h") == Series(points=[point], interval_us=3_600 * 10**6)
    assert [each.last for each in (await store.series("meter", "kwh")).points] == [3, 9, 6]


async def test_days_are_those_of_the_zone_and_have_their_increase(store):
    await record(store, range(100, 151))
    by_name = await store.series("meter", "kwh", every="1d", zone="Europe/Berlin", increase=True)
    assert [(each.time.date(), each.count, each.increase) for each in by_name.points] == [
        (date(2024, 10, 26), 24, 24),
        (date(2024, 10, 27), 25, 25),
        (date(2024, 10, 28), 2, 1),
    ]
    berlin = await asyncio.to_thread(ZoneInfo, "Europe/Berlin")
    assert await store.series("meter", "kwh", every=24 * HOUR, zone=berlin, increase=True) == by_name


async def test_shifts_begin_at_their_offset_on_the_clock_of_the_zone(store):
    await record(store, range(100, 138))
    shifts = {"every": "8h", "zone": "Europe/Berlin", "increase": True}
    found = await store.series("meter", "kwh", offset="6h", **shifts)
    assert [(each.time.isoformat()[8:], each.count, each.increase) for each in found.points] == [
        ("25T22:00:00+02:00", 6, 6),
        ("26T06:00:00+02:00", 8, 8),
        ("26T14:00:00+02:00", 8, 8),
        ("26T22:00:00+02:00", 9, 9),
        ("27T06:00:00+01:00", 7, 6),
    ]
    assert await store.series("meter", "kwh", offset=-2 * HOUR, **shifts) == found


async def test_a_point_says_whether_its_increase_assumes_a_reset(store):
    await record(store, [100, 104, 3, 5], start=MIDNIGHT + HOUR / 2)
    found = await store.series("meter", "kwh", every="1h", increase=True)
    assert [(each.increase, each.reset) for each in found.points] == [
        (0, False),
        (4, False),
        (3, True),
        (2, False),
    ]
    assert {each.reset for each in (await store.series("meter", "kwh", every="1h")).points} == {None}


async def test_a_time_mean_weights_each_value_by_how_long_it_held(store):
    await record(store, [2_000, 0], step=HOUR / 20)
    [point] = (await store.series("meter", "kwh", every="1h", time_mean=True)).points
    assert (point.mean, point.time_mean) == (1_000, 100)


async def test_the_repeated_hour_has_its_own_time(store):
    await record(store, range(30))
    points = (await store.series("meter", "kwh", every=HOUR, zone="Europe/Berlin")).points
    assert [each.time - points[0].time for each in points] == [n * HOUR for n in range(30)]
    assert [each.time.hour for each in points[25:29]] == [1, 2, 2, 3]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("every", "zone", "start"),
    [
        (timedelta(days=7), UTC, "2024-10-21T00:00:00+00:00"),
        (timedelta(days=1), timezone(-3.5 * HOUR), "2024-10-25T00:00:00-03:30"),
        (timedelta(minutes=90), None, "2024-10-25T21:00:00+00:00"),
    ],
)
async def test_a_timedelta_and_a_fixed_zone_are_accepted(store, every, zone, start):
    await record(store, [1])
    (point,) = (await store.series("meter", "kwh", every=every, zone=zone)).points
    assert point.time.isoformat() == start


async def test_the_range_is_given_as_in_other_reads(store):
    await record(store, range(5))
    for since in (MIDNIGHT + HOUR, "2024-10-26T01:00:00+02:00", micros(MIDNIGHT + HOUR)):
        found = await store.series("meter", "kwh", since=since, until=MIDNIGHT + 3 * HOUR, every="1h")
        assert [each.last for each in found.points] == [1, 2, 3]
    assert len((await store.series("meter", "kwh", since=datetime(1970, 1, 2, tzinfo=UTC))).points) == 1


@pytest.mark.sampled
async def test_roll_ups_stand_in_for_removed_events_and_say_when_they_are_too_coarse(store):
    await record(store, range(120), step=HOUR / 4)
    days = {"every": "1d", "zone": "Europe/Berlin", "increase": True}
    before = await store.series("meter", "kwh", **days)
    await store.retention.set("meter", max_count=1_000, roll_up_ms=3_600_000)
    assert (await store.streams.scavenge("meter", keep_versions=8, require_snapshot=False)).events == 112
    assert await store.series("meter", "kwh", **days) == before
    for unfit in (
        {"every": "15m"},
        {"every": "1d", "zone": "Asia/Kolkata"},
        {"every": "8h", "offset": "30m"},
    ):
        found = await store.series("meter", "kwh", **unfit)
        assert (found.rolled_up_until, found.roll_up_us) == (MIDNIGHT + 28 * HOUR, 3_600 * 10**6)
        assert sum(each.count for each in found.points) == 120


async def test_an_empty_series_names_the_fields_that_have_numbers(store):
    assert (await store.series("meter", "kwh")).points == []
    await record(store, [1, 2])
    found = await store.series("meter", "kWh")
    assert (found.points, found.events_without_value, found.numeric_fields) == ([], 2, ("kwh",))


async def test_sums_that_are_too_large_for_a_float_are_none(store):
    await record(store, [-1.7e308, 1.7e308, 1.6e308, 1.7e308], step=HOUR / 4)
    (point,) = (await store.series("meter", "kwh", every="1h", increase=True)).points
    assert (point.mean, point.increase) == (None, None)


async def test_a_wrong_argument_is_refused_by_its_name(store):
    await record(store, [1, 2], step=timedelta(days=40))
    wrong = [
        *(("every", each) for each in ("1x", "", "1m", 60, -HOUR, 0 * HOUR, timedelta(seconds=90))),
        *(("zone", each) for each in ("Mars/Olympus", "", 1, tzinfo())),
        *(("offset", each) for each in ("6", "", 6, timedelta(seconds=90))),
        *(("since", "yesterday"), ("until", 1_729_893_600), ("increase", "false")),
        *(("field", None), ("stream", "")),
    ]
    for name, value in wrong:
        with pytest.raises(InvalidRequest) as raised:
            await store.series(**{"stream": "meter", "field": "kwh", "every": "1d", name: value})
        assert raised.value.pointer == name, value
    with pytest.raises(InvalidRequest, match="add every"):
        await store.series("meter", "kwh", zone="UTC")


async def test_a_store_of_the_user_without_series_says_so():
    class Own(Store):
        pass

    with pytest.raises(NotImplementedError, match="Own does not implement series"):
        await Own().series("meter", "kwh")
