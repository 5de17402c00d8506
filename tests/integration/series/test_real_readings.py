"""Series, roll-ups and latest values count only real readings."""

from __future__ import annotations

from random import Random
from urllib.parse import quote

import pytest

from shoal.model.descriptions.types import FieldDescription, StreamDescription
from shoal.model.series import roll_ups_judge
from shoal.types import ANY_VERSION, NewEvent
from tests.integration.series.test_imperfect_sensors import DAY, at, board, running
from tests.support.fixtures.levels import held_at
from tests.support.fixtures.nodes import commit
from tests.support.roll_up_rows import HOUR_MS
from tests.support.simulation.seeds import FIRST_SEED, in_soak
from tests.support.true_histories import DAYS, NO_LINK, SENSORS

__all__ = ["board"]

ENTITY = "sensor.net,domain=sensor,entity_id=net"


async def send(board, messages, stream="s", **options):
    events = [
        NewEvent("message", data, occurred_at=at(minute), **options) for minute, data in messages.items()
    ]
    for start in range(0, len(events), 1_000):
        await board.store.streams.append(stream, ANY_VERSION, events[start : start + 1_000])
    await commit(board.node)


async def series(board, field, query="every=1d", stream="s"):
    path = f"/v1/series?stream={quote(stream)}&field={field}&{query}"
    while (found := (await board.call("GET", path)).json)["sampled"]:
        await board.store.scans._summaries.wait_built()
    return found


async def column(board, name, field, query="every=1d", stream="s"):
    found = await series(board, field, f"{query}&time_mean=true&increase=true", stream)
    return [each.get(name) for each in found["points"]]


async def tile(board, field, stream="s"):
    (found,) = (await board.call("GET", f"/v1/latest?with_values=true&stream={quote(stream)}")).json[
        "streams"
    ]
    return next(each for each in found["fields"] if each["field"] == field)


async def override(board, field, **change):
    return await board.call("PATCH", "/v1/overrides?stream=s", {"fields": {field: change}})


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + in_soak(20, otherwise=1)))
@pytest.mark.parametrize("sensor", SENSORS)
async def test_a_series_has_the_true_values_before_and_after_its_roll_up(board, sensor, seed):
    random = Random(f"{sensor.__name__} {seed}")
    truth = sensor(random)
    # Some hours arrive late, as from a gateway's buffer.
    late = range(start := 60 * random.randrange(24 * DAYS), start + 300)
    await send(board, {minute: each for minute, each in truth.messages.items() if minute not in late})
    await send(board, {minute: each for minute, each in truth.messages.items() if minute in late})
    assert (await series(board, truth.field)).get("ignored", 0) == truth.failures
    await board.store.retention.set("*", max_count=10**9, roll_up_ms=random.choice([HOUR_MS, HOUR_MS // 4]))
    count = len(truth.messages)
    measure = "increase" if truth.added else "time_mean"
    for kept in (count, *sorted(random.sample(range(2, count), 2), reverse=True), 1):
        await board.store.streams.scavenge("s", keep_versions=kept, require_snapshot=False)
        for length in (60, 60, 360, DAY):
            since, until = sorted(60 * each for each in random.sample(range(24 * DAYS), 2))
            query = f"every={length}m&from={at(since)}&until={at(until) - 1}&{measure}=true"
            points = (await series(board, truth.field, query))["points"]
            for point, true in zip(points, truth.points(length, since, until), strict=True):
                assert {name: point[name] for name in true} == pytest.approx(true, rel=1e-3), (
                    kept,
                    query,
                    point,
                )


@pytest.mark.slow
@pytest.mark.parametrize("step", [1, 7])
async def test_an_outage_within_an_hour_counts_also_if_retention_takes_a_few_events_at_a_time(board, step):
    minutes = [*range(DAY - 150, DAY + 11), *range(DAY + 40, DAY + 62)]
    await send(board, {each: {"power": 2_000 if each == DAY + 10 else 100} for each in minutes})
    await board.store.retention.set("*", max_count=10**9, roll_up_ms=HOUR_MS)
    for kept in (len(minutes), *range(36, 0, -step)):
        await board.store.streams.scavenge("s", keep_versions=kept, require_snapshot=False)
        assert (await column(board, "time_mean", "power", "every=1h"))[-2] == pytest.approx(
            5_000 / 31, rel=1e-3
        )


@pytest.mark.slow
async def test_a_gap_begins_where_the_mean_ends_whatever_the_range_is(board):
    await send(board, {each: {"power": 100} for each in (*range(0, 476, 5), *range(960, DAY, 5))})
    for _ in ("events", "roll-ups"):
        for since, until in ((0, DAY), (420, 540), (600, 720), (900, 1_020)):
            query = f"every=1h&time_mean=true&from={at(since)}&until={at(until) - 1}"
            assert (await series(board, "power", query))["gaps_from_us"] == [at(480)]
        await board.roll_up()


@pytest.mark.slow
async def test_a_range_may_begin_in_a_short_outage_and_have_a_long_one(board):
    await send(board, {each: {"power": 2_000} for each in range(170)} | {190: {"power": 100}})
    await send(board, {each: {"power": 100} for each in (*range(191, 240), DAY)})
    query = f"every=1h&from={at(180)}&until={at(DAY)}"
    assert (await column(board, "time_mean", "power", query))[0] == 100


@pytest.mark.slow
async def test_a_radio_that_loses_readings_has_outages_too(board):
    random = Random(0)
    heard = [each for each in range(478) if random.random() < 0.7 and each % 60 not in {0, 59}]
    await send(board, {each: {"power": 100} for each in (*heard, 960)} | {479: {"power": 2_000}})
    for _ in ("events", "roll-ups"):
        found = await series(board, "power", f"every=1h&time_mean=true&until={at(961)}")
        assert found["gaps_from_us"] == [pytest.approx(at(480.5), abs=30 * 10**6)]
        await board.roll_up()


@pytest.mark.slow
async def test_a_declared_pace_wins_over_every_guess(board):
    meter = {each: {"power": 2_000 if each == 479 else 100} for each in (*range(480), *range(960, DAY))}
    await send(board, meter)
    await send(board, {0: {"level": 0}, 10: {"level": 0}, 600: {"level": 30}, 610: {"level": 30}})
    day = f"every=1d&until={at(DAY) - 1}"
    for _ in ("events", "roll-ups"):
        assert await column(board, "time_mean", "power", day) == [pytest.approx(100 + 1_900 / 960)]
        await override(board, "power", reports_every="1d")
        await override(board, "level", reports_every="10 min")
        assert await column(board, "time_mean", "power", day) == [pytest.approx(100 + 1_900 * 481 / DAY)]
        assert await column(board, "time_mean", "level", day) == [15]
        level = await tile(board, "level")
        assert (level["regular"], level["interval_us"], level["silent_at_us"]) == (True, 600 * 10**6, at(645))
        await board.call("DELETE", "/v1/overrides?stream=s")
        await board.roll_up()


async def test_a_declared_pace_of_days_holds_a_value_that_long(board):
    await send(board, {0: {"level": 10}, 2 * DAY + 720: {"level": 30}})
    query = f"every=1d&from={at(2 * DAY)}&until={at(3 * DAY) - 1}"
    assert await column(board, "time_mean", "level", query) == [30]
    assert await column(board, "time_mean", "level", query + '&preview={"reports_every":"3d"}') == [
        pytest.approx(20)
    ]
    for text in ("often", "0", "5", "2y"):
        assert "reports_every" in (await override(board, "level", reports_every=text)).json["detail"]


async def test_a_pace_can_be_declared_only_once_the_upgrade_is_confirmed(tmp_path):
    with held_at(9):
        async with running(tmp_path) as board:
            await send(board, {0: {"level": 10}})
            assert (
                "shoal cluster confirm" in (await override(board, "level", reports_every="5m")).json["detail"]
            )
            assert (await override(board, "level", valid=[0, 50])).status == 200


@pytest.mark.parametrize("failures", [1, 40])
@pytest.mark.parametrize(
    ("field", "good", "failure"),
    [
        ("temperature", {"temperature": 20}, {"temperature": -127}),
        ("v", {"v": 20, "q": True}, {"v": 0, "q": False}),
        ("F.Value", {"F": {"Value": 20}}, {"F": {"StatusCode": NO_LINK}}),
    ],
)
async def test_a_tile_says_that_its_sensor_has_failed_until_it_works_again(
    board, field, good, failure, failures
):
    await send(board, dict.fromkeys(range(5), good) | dict.fromkeys(range(5, 5 + failures), failure))
    await send(board, {each: {"other": 1} for each in range(50, 70)})
    failed = await tile(board, field)
    assert (failed["value"], failed["epoch_us"], failed["warning"]) == (20, at(4), "sensor failed")
    assert at(4) <= failed["unusable_since_us"] <= at(5)
    await send(board, {99: good})
    assert (await tile(board, field)).keys().isdisjoint({"failed", "warning", "unusable_since_us"})


async def test_a_sensor_that_has_never_worked_has_a_tile_without_a_value(board):
    await send(board, {0: {"temperature": -127}, 1: {"temperature": -127}})
    failed = await tile(board, "temperature")
    assert (failed["value"], failed["failed"]) == (None, True)
    found = await series(board, "temperature")
    assert (found["points"], found["ignored"]) == ([], 2)


async def test_a_failed_state_is_left_out_and_counted(board):
    await send(
        board, {0: {"v": "ON", "q": True}} | {each: {"v": "OFF", "q": False} for each in range(1, 100)}
    )
    found = await series(board, "v", "every=1d&states=true")
    assert ([each["last"] for each in found["points"]], found["ignored"]) == (["ON"], 99)
    assert (await tile(board, "v"))["value"] == "ON"


async def test_a_tile_says_that_its_value_was_retained_until_a_new_one_comes(board):
    await send(board, {0: {"level": 1, "battery": 90}}, metadata={"topic": "s", "retained": True})
    assert (await tile(board, "level"))["retained"]
    await send(board, {each: {"level": 2} for each in range(1, 20)}, metadata={"topic": "s"})
    assert ["retained" in await tile(board, each) for each in ("level", "battery")] == [False, True]


@pytest.mark.slow
async def test_the_valid_range_of_a_cryostat_replaces_the_codes(board):
    await send(board, {0: {"temperature": -126}, 1: {"temperature": -128}, 2: {"temperature": -127}})
    assert await column(board, "count", "temperature") == [2]
    await override(board, "temperature", valid=[-200, 0])
    for _ in ("events", "roll-ups"):
        assert (await column(board, "count", "temperature"), (await tile(board, "temperature"))["value"]) == (
            [3],
            -127,
        )
        await board.roll_up()


@pytest.mark.slow
@pytest.mark.parametrize("source", ["description", "override", "event"])
async def test_a_declared_temperature_has_its_codes_whatever_it_is_called(board, source):
    stream = ENTITY if source == "event" else "s"
    about = {"device_class_str": "temperature"} if source == "event" else {}
    await send(
        board, {0: {"value": 20} | about, 1: {"value": -127} | about, DAY: {"value": -127} | about}, stream
    )
    if source == "description":
        said = StreamDescription("s", fields={"value": FieldDescription(quantity="temperature")})
        await board.store.descriptions.replace("zigbee", {"devices": [said]})
    elif source == "override":
        await override(board, "value", unit="°C")
    await board.store.retention.set("*", max_count=10**9, roll_up_ms=HOUR_MS)
    for _ in ("events", "roll-ups"):
        assert await column(board, "mean", "value", stream=stream) == [20]
        assert (await tile(board, "value", stream))["value"] == 20
        await board.store.streams.scavenge(stream, keep_versions=1, require_snapshot=False)


async def test_an_old_roll_up_is_left_out_only_if_it_has_nothing_but_a_code(board, monkeypatch):
    await send(
        board,
        {minute: {"temperature": each} for minute, each in {0: 20, 60: 21, 70: -127, 120: -127}.items()},
    )
    monkeypatch.setattr(roll_ups_judge, "CODES", frozenset())
    await board.roll_up()
    found = await series(board, "temperature", "every=1h")
    assert ([each["count"] for each in found["points"]], found["ignored"]) == ([1, 2], 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("about", "increases"),
    [
        ({"state_class_str": "total"}, [-20, 2, -1.75, -15.25, 0, 1]),
        ({"state_class_str": "total", "last_reset_str": "2026-01-01T00:00:00+00:00"}, None),
        ({"state_class_str": "total_increasing"}, None),
    ],
)
async def test_only_a_total_without_a_time_of_reset_may_run_backwards(board, about, increases):
    totals = {1: 30, 31: 10, 61: 12, 121: 10.25, 181: -5, 241: -5, 301: -4}
    about = about | {"device_class_str": "energy"}
    await send(board, {minute: {"value": each} | about for minute, each in totals.items()}, ENTITY)
    await board.store.retention.set("*", max_count=10**9, roll_up_ms=HOUR_MS)
    assert (await tile(board, "value", ENTITY))["counter"]
    for _ in ("events", "roll-ups"):
        assert any(await column(board, "reset", "value", "every=1h", ENTITY)) == (increases is None)
        if increases:
            assert await column(board, "increase", "value", "every=1h", ENTITY) == increases
        await board.store.streams.scavenge(ENTITY, keep_versions=1, require_snapshot=False)


@pytest.mark.slow
@pytest.mark.parametrize("turn", [360, 6.28])
async def test_a_direction_has_no_mean_across_north_and_a_valve_has(board, turn):
    degrees = {0: 170, 30: 190, 60: 350, 90: 10, 120: 340, 150: 350, 210: 20}
    await send(
        board, {minute: {"wind_dir": each / 360 * turn, "angle": each} for minute, each in degrees.items()}
    )
    for _ in ("events", "roll-ups"):
        means = [
            each and round(each / turn * 360) for each in await column(board, "mean", "wind_dir", "every=1h")
        ]
        assert means == [180, None, 345, 20]
        # The last hour begins with 350, which is held from the hour before.
        assert (await column(board, "time_mean", "wind_dir", "every=1h"))[1::2] == [None, None]
        assert await column(board, "mean", "angle", "every=1h") == [180, 180, 345, 20]
        await board.roll_up()
