"""How time series and alarms find a field in an event, and which values they treat as numbers."""

from __future__ import annotations

from decimal import Decimal

import pytest

from shoal.model.series.series import Summary, Value, field_path, number_in
from tests.support.series_oracle import number_at


@pytest.mark.parametrize(
    ("value", "number"),
    [(True, 1), (False, 0), ("21.5", 21.5), (" -3\r\n", -3), ("+1e3", 1000), (".5", 0.5), ("007.", 7)],
)
def test_booleans_and_numbers_in_strings_count(value: object, number: float) -> None:
    assert number_in(value) == number_at({"a": {"$sum": value}}, ("a",)) == number


@pytest.mark.parametrize(
    "value",
    [
        *("", " ", ".", "-", "1e", "NaN", "inf", "1e999", "1_000", "21,5", "0x10", "21.5 C", "true"),
        *("\u0662\u0661", "1" * 65, None, [1], b"1", Decimal("1e999"), 10**400),
    ],
    ids=lambda value: ascii(value)[:10],
)
def test_ambiguous_values_are_not_numbers(value: object) -> None:
    assert number_in(value) is None


def test_a_name_with_a_dot_is_found_unless_the_nested_field_exists() -> None:
    assert number_at({"Temp., C": 3}, field_path("Temp., C", "field")) == 3
    assert number_at({"a.b": 1, "a": {"b": 2}}, field_path("a.b", "field")) == 2
    assert number_at({"a.b": 1}, field_path("/a/b", "field")) is None


def test_the_mean_is_the_last_value_only_if_the_values_are_equal() -> None:
    assert Summary(0.1, 0.1, Value(0, 0, 0.1), 3, 0.1 + 0.1 + 0.1).mean == 0.1
    assert Summary(4, 4, Value(0, 0, 9), 2, 1 + 9).mean == 5
