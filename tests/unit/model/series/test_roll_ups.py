"""Tests that roll-ups give what a series reads from the events, within their limits."""

from __future__ import annotations

import math
from base64 import b64decode
from collections.abc import Iterator
from decimal import Decimal
from functools import reduce
from itertools import groupby, pairwise
from random import Random
from typing import Any

import pytest

from shoal.model.lost import placeholder
from shoal.model.rows import CONTENT_TYPE, DATA, EVENT_TYPE, POSITION, Row
from shoal.model.series import roll_ups_merge
from shoal.model.series.roll_ups import Column, Reader, RollUp, column, field_names, intervals
from shoal.model.series.roll_ups_fields import NUMBER_FIELDS
from shoal.model.series.roll_ups_merge import REPORTED_FIELDS, drop_before, merge
from shoal.model.series.runs import RunMark, integral, run_of
from shoal.model.series.series import Fields, Summary, Value, field_path
from shoal.model.time.timestamps import happened
from shoal.types import decode_payload
from tests.support.counters import added
from tests.support.roll_up_events import HOUR_US, event, rolled_up
from tests.support.series_oracle import summary_of

PATHS = ["a", "b", "c", "n.x", "/n/x", "/n.x", "list.1", "0", "a.$sum", "/", "/s~1~0", "missing"]


def fields(*paths: str | None, states: bool = False) -> Fields:
    return Fields(*(path and field_path(path, "field") for path in paths))._replace(states=states)


def summaries(found: Column) -> Iterator[Summary]:
    lasts = map(Value, found.last_times_us, found.last_positions, found.lasts)
    return map(Summary, found.minima, found.maxima, lasts, found.counts, found.totals)


def read(rows: list[RollUp], wanted: Fields, event_type: str | None = None, **options: bool) -> list[Summary]:
    columns = (column(row, wanted, event_type, **options) for row in rows)
    return [summary for each in columns if each for summary in summaries(each)]


def expected(events: list[Row], wanted: Fields, event_type: str | None) -> list[Summary]:
    singles = (
        summary_of(decode_payload(row[DATA], row[CONTENT_TYPE]), wanted, happened(row), row[POSITION])
        for row in sorted(events, key=happened)
        if event_type in {None, row[EVENT_TYPE]}
    )
    hours = groupby(filter(None, singles), lambda each: each.last.clock_us // HOUR_US)
    return [reduce(Summary.merged, hour) for _, hour in hours]


def random_event(random: Random, position: int) -> Row:
    cbor = random.random() < 0.3

    def value() -> Any:
        number = random.randrange(-400, 400) / 4
        odd = [
            str(number),
            {"$sum": number},
            {"$sum": "on"},
            True,
            False,
            "ON",
            "off",
            None,
            "x" * 33,
            [number],
        ]
        return random.choice([number] * 8 + odd + [Decimal(number)] * cbor)

    data = {key: value() for key in ("a", "b", "c", "0", "", "s/~")}
    data |= {"n": {"x": value()}, "list": [value(), value()]} | ({"n.x": value()} if position > 40 else {})
    data = {key: each for key, each in data.items() if random.random() < 0.7}
    time_us = random.choice([-1, 0, 1, 23, 24]) * HOUR_US + random.choice([0, 1, random.randrange(HOUR_US)])
    whole = random.choice([data] * 8 + [[value()], value()])
    return event(position, time_us, whole, random.choice("AB"), cbor=cbor)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_any_steps_give_the_summaries_of_the_events(seed: int) -> None:
    random = Random(seed)
    events = [random_event(random, position) for position in range(random.choice([50, 120]))]
    cuts = [0, *sorted(random.sample(range(len(events)), 3)), len(events)]
    rows, left_out = rolled_up(*(events[start:stop] for start, stop in pairwise(cuts)))
    assert not left_out
    at_start = [row for row in events if happened(row) % HOUR_US == 0]
    for path in PATHS * 3:
        wanted = fields(path, *random.choices([None, *PATHS], k=2), states=random.random() < 0.2)
        event_type = random.choice([None, "A", "B"])
        assert read(rows, wanted, event_type) == expected(events, wanted, event_type), wanted
        assert read(rows, wanted, event_type, opening=True) == expected(at_start, wanted, event_type), wanted


def test_a_late_event_becomes_the_first_of_its_interval() -> None:
    early, late = event(2, 10, {"a": 1}), event(1, 20, {"a": 2})
    assert rolled_up([late], [early]) == rolled_up([early, late])


def test_a_dotted_path_keeps_its_nested_values_when_it_also_appears_as_one_key() -> None:
    first = [event(0, 1, {"n": {"x": 1}, "v": 5}), event(1, 2, {"v": 3})]
    later = [event(2, 3, {"n.x": 2, "v": 7})]
    rows, _ = rolled_up(first, later)
    for wanted in (fields("n.x"), fields("v", "n.x", "n.x"), fields("/n.x")):
        assert read(rows, wanted) == expected(first + later, wanted, None)


def test_a_counter_that_two_types_report_has_one_run_and_takes_readings_at_both_ends() -> None:
    values = [0.0, 100.0, 101.0, 0.0, 102.0, 3.0, 4.0, 0.0]
    events = [event(at, at, {"kwh": value}, "AB"[at % 2]) for at, value in enumerate(values)]
    [row], _ = rolled_up(events[3:4], events[:3], events[4:])
    for event_type, own in ((None, values), ("B", values[1::2])):
        found = column(row, fields("kwh"), event_type)
        assert found is not None
        assert [added(run) for run in found.runs()] == [added(run_of(range(len(own)), own))]


def test_a_late_reading_between_others_counts_but_leaves_the_increase_alone() -> None:
    [row], _ = rolled_up([event(0, 10, {"kwh": 5}), event(1, 30, {"kwh": 6})], [event(2, 20, {"kwh": 1})])
    found = column(row, fields("kwh"), None)
    assert found is not None
    assert (found.counts, found.minima, found.lasts, found.runs()) == (
        (3,),
        (1,),
        (6,),
        [(RunMark(10, 5), RunMark(30, 6))],
    )


def test_rows_of_another_interval_are_left_alone() -> None:
    hourly, _ = rolled_up([event(0, 5, {"a": 1})])
    later = [event(1, 6, {"a": 2}), event(2, -1, {"a": 3})]
    rows = merge(hourly, later, HOUR_US // 4).rows
    assert [row.start_us for row in rows] == [-6 * HOUR_US, 0]
    assert [each.total for each in read(rows, fields("a"))] == [3, 2]


def test_a_sum_that_overflows_has_no_mean() -> None:
    rows, _ = rolled_up([event(0, 1, {"a": 1.5e308}), event(1, 2, {"a": 1e308})])
    assert [(each.maximum, each.mean) for each in read(rows, fields("a"))] == [(1.5e308, None)]


def test_placeholders_are_counted_and_an_event_of_their_type_is_not() -> None:
    [row], _ = rolled_up(
        [placeholder("air", 0, 0, 5)], [placeholder("air", 1, 1, 6), event(2, 7, {}, "$lost")]
    )
    assert (Reader(row).lost(), intervals(row)) == ({0: 2}, [0])


def test_only_intervals_that_have_ended_are_dropped() -> None:
    events = [event(hour, hour * HOUR_US, {"a": hour, f"only{hour}": 1}) for hour in range(3)]
    [row], _ = rolled_up([placeholder("air", 9, 9, 5), *events])
    rest = drop_before(row, 2 * HOUR_US - 1)
    assert rest is not None
    assert (intervals(rest), Reader(rest).lost()) == ([HOUR_US, 2 * HOUR_US], {})
    assert field_names(rest, None) == ["a", "only1", "only2"]
    assert read([rest], fields("a", "only2")) == expected(events[1:], fields("a", "only2"), None)
    assert drop_before(row, 3 * HOUR_US) is None


def test_every_field_is_either_kept_or_reported() -> None:
    data = {f"f{number}": number for number in range(NUMBER_FIELDS + 10)}
    [row], left_out = rolled_up([event(0, 0, data), event(1, 1, data)], [event(2, 2, data)])
    assert len(field_names(row, None)) == NUMBER_FIELDS
    assert left_out == data.keys() - field_names(row, None)


def test_the_report_has_a_limit() -> None:
    merged = merge([], [event(0, 0, {f"f{number}": 1 for number in range(1000)})], HOUR_US)
    assert len(merged.left_out) == REPORTED_FIELDS
    assert merged.left_out_count == 1000 - len(field_names(merged.rows[0], None))


@pytest.mark.slow
def test_ids_texts_arrays_and_changing_types_leave_room_for_a_reading_that_begins_later() -> None:
    noise = [
        event(at, at, {"wave": [at] * 70, f"id{at}x": 1, f"at{at}x": f"12:{at}", "volts": 3}, f"T{at % 150}")
        for at in range(200)
    ]
    readings = [event(200 + at, 200 + at, {"celsius": at}) for at in range(2)]
    rows, left_out = rolled_up(noise[:20], noise[20:], readings)
    assert [each.events for each in read(rows, fields("volts"))] == [200]
    assert [each.events for each in read(rows, fields("celsius"), "Reading")] == [2]
    assert "at100x (as a state)" in left_out


def test_the_end_of_a_long_array_is_reported() -> None:
    rows, left_out = rolled_up([event(0, 0, {"wave": [*range(70)]})])
    assert left_out == {"wave.64 and the following items"}
    assert read(rows, fields("wave.63"))


def test_too_many_shapes_are_reported_and_leave_plain_series_exact() -> None:
    events = [event(at, at, {"a": at, f"f{at}x": 1}) for at in range(40)]
    rows, left_out = rolled_up(events)
    assert left_out == {"a (together with min_field or max_field)"}
    assert read(rows, fields("a")) == expected(events, fields("a"), None)


def test_a_row_that_is_too_large_gives_up_states_before_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(roll_ups_merge, "MAX_ROW_BYTES", 2000)
    random = Random(1)
    events = [
        event(hour, hour * HOUR_US, {name: random.randbytes(16).hex() for name in "stuv"} | {"a": hour})
        for hour in range(24)
    ]
    [row], left_out = rolled_up(events)
    Reader(row).content()
    assert len(row.data) <= 2000
    assert "v (as a state)" in left_out
    assert read([row], fields("a"), "Reading") == expected(events, fields("a"), "Reading")


def test_a_day_of_four_fields_of_pure_noise_leaves_room_for_the_database_within_300_bytes_an_hour() -> None:
    random = Random(1)
    events = [
        event(at * 50, at * HOUR_US // 12, {name: random.gauss(0, 1) for name in ("a", "b", "c", "d")})
        for at in range(24 * 12)
    ]
    [row], _ = rolled_up(*(events[start : start + 100] for start in range(0, len(events), 100)))
    assert len(row.data) / 24 < 270


def test_fields_that_no_series_can_name_take_no_room() -> None:
    data = {"k" * 3_000: [*range(70)], "l" * 1_025: 1, "deep": [[[[[1]]]]], "a": 1}
    [row], left_out = rolled_up([event(0, 0, data)])
    assert (field_names(row, None), left_out) == (["a"], set())


FIRST_FORMAT = b64decode(
    "AWIlVACYAAAAm3yHQURARkpZgJdTRkSGm1OEl5OXCUg0MjDeYRCefujAEv3s8oxDjEzMQPZi/fy8QyysbNMPLQ9KTUzJzEuHyLJzcCKE"
    "4IoOQ9VzcU8/jCoJFAEZnJNffoiHl2/6oaX+JRmpRRCzePiRBOAqIM44zCLABnUGhIniDFQhuKLDUPXozjgMc0aiXtIhQSGQXxfDmQiD"
    "MYRgigCbOombZxIH90TuydyCQhMAY2BkYmJg//2DkYkBDBYvZoCCyZNhrGvXGIgGAGNkYGBkoAlg4QBCBgYOBiDNwOAAAkAKxAAAmzRl"
    "EgPjxNMOLAxgMImRYeJpBiiYMomJGSjFAZViZkJIAQBjYGQAgyUgYjKIuMaADQAAY2AgBnwAAQZ7EGAAAJs4ZSLDBCACAGNgZGRiYGf4"
    "wcDMAAZLFjNAweTJMNa1awxEAwBjYGBgZKA24ABCMAmiHIAQTDoAAJs0ZSLDBCCaMomJeeJpBw4GMJjEzDTxNAMUAACbPHFJSVFpKjIJ"
    "AJs4ZSLLBCACAGNgZP3NyMDAsBiIGSaDiGsM2AAAY2AgBvwAAQZ7EGAAAJs4ZSLjBCACAGNgIAawgACDAwgwAAADAGNkZP/JxMDAsBiI"
    "GSaDiGsM2AAAY2AgBgiAAIMDCDAAAJs4ZSLzBCACAA=="
)


def test_a_stored_row_of_the_first_format_stays_readable() -> None:
    row = RollUp(0, HOUR_US, 24 * HOUR_US, FIRST_FORMAT)
    Reader(row).content()
    assert read([row], fields("kwh", None, "low")) == [
        Summary(0, 1.5, Value(5, 1, 2.5), 2, 2.5),
        Summary(0, 3, Value(HOUR_US + 8, 3, 0), 2, 3),
    ]
    assert read([row], fields("kwh"), "Reading", opening=True) == [Summary(0, 0, Value(0, 0, 0), 1, 0)]
    assert [each.last.number for each in read([row], fields("on", states=True))] == ["true"]
    assert [each.total for each in read([row], fields("a.b"))] == [4]
    assert Reader(row).lost() == {0: 1}
    found = column(row, fields("kwh"), None)
    assert found is not None
    assert [[mark.value for mark in run] for run in found.runs()] == [[0, 2.5], [3, 0]]


def test_a_row_of_the_first_format_takes_new_intervals_and_only_these_have_an_integral() -> None:
    old = RollUp(0, HOUR_US, 24 * HOUR_US, FIRST_FORMAT)
    [row] = merge([old], [event(90 + at, 20 * HOUR_US + at, {"kwh": 7}) for at in range(9)], HOUR_US).rows
    assert read([row], fields("kwh"))[:2] == read([old], fields("kwh"))
    assert [math.isnan(integral(run)[0]) for run in column(row, fields("kwh"), None).runs()] == [
        True,
        True,
        False,
    ]
    assert drop_before(old, HOUR_US).data[0] == 1


@pytest.mark.parametrize(("low", "readings"), [(0, 4), (0, 12), (95, 60)])
def test_an_hour_of_four_noisy_fields_stays_below_300_bytes(low: int, readings: int) -> None:
    random = Random(0)
    times_us = sorted(random.randrange(24 * HOUR_US) for _ in range(24 * readings))
    [row], _ = rolled_up(
        [
            event(at, time_us, {name: random.uniform(low, 100) for name in "abcd"})
            for at, time_us in enumerate(times_us)
        ]
    )
    assert len(row.data) / 24 < 270  # The database adds a little.
