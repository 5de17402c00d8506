"""Tests for choosing which event fields to chart, and for detecting whether their values arrive regularly."""

from __future__ import annotations

from typing import Any

import pytest

from shoal.sensors.latest import fields as latest
from shoal.sensors.latest.field_index import FieldIndex, Sample

NOW_US = 1_800_000_000_000_000


def latest_fields(newest_first: list[tuple[int, str, Any]]) -> list[latest.LatestField]:
    samples = [(kind, Sample(at, -n, 0, at, data)) for n, (at, kind, data) in enumerate(newest_first)]
    return latest.latest_fields(samples, FieldIndex(), latest.Wanted())


def events(*data: Any, seconds: tuple[int, ...] = ()) -> list[tuple[int, str, Any]]:
    ages = seconds or range(len(data))
    return [(NOW_US - age * 10**6, "t", each) for age, each in zip(ages, data, strict=True)]


@pytest.mark.parametrize(
    ("values", "shown"),
    [
        (["ON"], ("text", "ON")),
        (["heat", "idle", "heat"], ("text", "heat")),
        (["x" * 40, "ON", "OFF"], ("text", "ON")),
        ([None, "21.5"], ("number", 21.5)),
        (["unavailable", True], ("boolean", True)),
        ([{"$sum": 2}], ("number", 2)),
        ([2e9], ("number", 2e9)),
        (["°C", "°C"], None),
        (["Ann", "Bob", "Cy", "Di"], None),
        (["12:00", "11:00"], None),
        ([NOW_US // 1_000], None),
        ([float("nan")], None),
        ([None], None),
    ],
)
def test_numbers_and_states_are_shown_but_not_labels_ids_or_times(values: list[Any], shown: Any) -> None:
    found = latest_fields(events(*({"v": value} for value in values)))
    assert [(each.kind, each.value) for each in found] == ([shown] if shown else [])


@pytest.mark.parametrize(
    ("seconds", "interval_s", "regular"),
    [
        ((0, 300, 601, 899, 1_200), 300, True),
        ((0, 300, 600, 900, 90_000), 300, True),
        ((0, 10, 4_000, 4_500, 90_000), 500, False),
        ((0, 300), 300, False),
        ((0, 0, 0), None, False),
    ],
)
def test_the_pace_is_regular_despite_jitter_or_one_gap(
    seconds: tuple[int, ...], interval_s: int | None, regular: bool
) -> None:
    (found,) = latest_fields(events(*[{"v": 1}] * len(seconds), seconds=seconds))
    assert (found.interval_us, found.regular) == (interval_s and interval_s * 10**6, regular)


def test_the_same_field_of_two_event_types_is_not_merged() -> None:
    found = latest_fields([(2, "humidity", {"value": 60}), (1, "temperature", {"value": 20})])
    assert [(each.type, each.value) for each in found] == [("humidity", 60), ("temperature", 20)]


def test_a_long_array_does_not_displace_other_fields() -> None:
    found = latest_fields(events({"spectrum": [1] * 100, "volts": 3}))
    assert (found[0].field, len(found)) == ("volts", 101)


def test_fields_that_no_series_could_name_are_left_out() -> None:
    assert latest_fields(events({"a\0": 1, "b" * 2_000: 1, "c": [[[[[1]]]]]}, 5)) == []
