"""Tests that folding events in two steps equals folding them in one, and that sums do not depend on event order."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.accel.aggregate import sum_field
from shoal.aggregator import Overwrite, Sum, aggregate, finalize, foldl, foldr
from shoal.model.encoding.values import encode_value
from shoal.types import Limits

NUMBERS = st.integers(-(10**20), 10**20)
FIELDS = NUMBERS | st.builds(Sum, NUMBERS) | st.builds(Overwrite, NUMBERS) | st.none()
EVENTS = st.lists(
    st.fixed_dictionaries({}, optional={"a": FIELDS, "b": FIELDS, "c": NUMBERS | st.text(max_size=2)}),
    max_size=6,
)
SUMS = st.lists(st.dictionaries(st.sampled_from("abc"), st.builds(Sum, NUMBERS)), max_size=6)


@pytest.mark.slow
@given(EVENTS, EVENTS)
def test_folding_in_two_steps_equals_folding_in_one(first: list[Any], second: list[Any]) -> None:
    assert foldl(second, foldl(first)) == foldl(first + second)


@pytest.mark.slow
@given(EVENTS, EVENTS)
def test_folding_continues_from_a_state_that_was_serialised_as_json(
    first: list[Any], second: list[Any]
) -> None:
    travelled = msgspec.json.decode(encode_value(foldl(first), Limits())[0])
    assert aggregate(second, travelled) == aggregate(first + second) == aggregate(second, aggregate(first))


@given(SUMS)
def test_sums_do_not_depend_on_the_order(events: list[Any]) -> None:
    assert foldl(events) == foldr(events)
    for name, total in finalize(foldl(events)).items():
        assert total == sum_field(events, name)


@pytest.mark.slow
@given(EVENTS)
def test_finalizing_twice_is_finalizing_once(events: list[Any]) -> None:
    final = finalize(foldl(events))
    assert finalize(final) == final
