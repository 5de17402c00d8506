"""Tests that the C extension aggregates exactly as pure Python does, including types, key order and errors."""

from __future__ import annotations

import gc
import sys
from collections import OrderedDict
from decimal import Decimal
from http import HTTPStatus
from math import inf, nan
from random import Random
from types import MappingProxyType

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.accel import aggregate, native
from shoal.aggregator import Overwrite, Sum
from shoal.errors import InvalidRequest
from shoal.types import Event, NewEvent

pytestmark = pytest.mark.skipif(not aggregate.is_native(), reason="the C extension is not built: make native")

EDGES = [
    *(0, -0.0, 0.1, 0.2, 1e15, 1e15 - 1, 0.999999999999999, 1e-22, 5e-324, 1.7e308, inf, -inf, nan),
    *(10**15 - 1, 2**53 + 1, 2**63, -(2**63), 10**400, True, HTTPStatus.OK, None, "é", "\ud800"),
    *(Decimal("0.10000000000000000001"), Decimal("1e-900"), [1], {"$sum": 1}, {"$sum": 1, "more": 2}, {}),
]
PLAIN = st.sampled_from(EDGES) | st.integers() | st.floats()
TAGGINGS = [Sum, Overwrite, lambda v: {"$sum": v}, lambda v: {"$overwrite": v}, lambda v: v]
VALUES = st.builds(lambda tag, value: tag(value), st.sampled_from(TAGGINGS), PLAIN)
FIELDS = st.dictionaries(st.sampled_from(["a", "ü🐟", "data", 1]), VALUES, max_size=3)
WRAPPINGS = [
    *(dict, OrderedDict, MappingProxyType, list),
    lambda fields: {"data": fields},
    lambda fields: {"data": MappingProxyType(fields)},
    lambda fields: NewEvent("t", fields),
]
ITEMS = st.builds(lambda wrap, fields: wrap(fields), st.sampled_from(WRAPPINGS), FIELDS)


def outcome(function, *arguments, **options) -> str:
    """Return the `repr` of the result or the error. Unlike `==`, it distinguishes 1, 1.0 and True, and 0.0 and -0.0."""
    try:
        return repr(function(*arguments, **options))
    except Exception as error:  # noqa: BLE001 - the errors are compared
        return repr(error)


def assert_same(function, *arguments, **options) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(native, "load", lambda module: None)
        assert aggregate.implementation() == "python"
        pure = outcome(function, *arguments, **options)
    assert outcome(function, *arguments, **options) == pure


def event(payload: bytes, content_type: str | None = None) -> Event:
    return Event("s", 0, 1, "id", "t", 0, payload, content_type)


@pytest.mark.slow
@given(st.lists(ITEMS, max_size=5), FIELDS, st.booleans())
def test_any_items_fold_to_the_same_state(items, initial, exact):
    assert_same(aggregate.aggregate_events, items, initial, finalize=False, exact=exact)
    assert_same(aggregate.fold_payloads, items, initial, exact=exact)


@pytest.mark.parametrize("exact", [False, True])
def test_every_pair_of_odd_values_adds_to_the_same(exact):
    for left in EDGES:
        for right in EDGES:
            assert_same(aggregate.merge_tagged_batch, [("n", Sum(left)), ("n", Sum(right))], {}, exact=exact)
            assert_same(aggregate.merge_tagged_batch, [("n", Sum(right))], {"n": left}, exact=exact)


@pytest.mark.slow
def test_decimal_fractions_of_every_length_add_exactly_to_the_same():
    random = Random(1)

    def number() -> float:
        limit = 10 ** random.randint(1, 17)
        return float(f"{random.randint(-limit, limit)}e-{random.randint(0, 24)}")

    pairs = [(str(field), Sum(number())) for field in range(5_000) for _ in range(2)]
    assert_same(aggregate.merge_tagged_batch, pairs, {}, exact=True)


@pytest.mark.parametrize("exact", [False, True])
def test_recorded_events_fold_to_the_same_state(exact):
    events = [event(b'{"n":{"$sum":0.10000000000000000001}}'), event(b"[1]"), event(b"{}", "image/png")]
    assert_same(aggregate.aggregate_events, events * 2, exact=exact)
    assert_same(aggregate.aggregate_events, [*events, event(b"{")], exact=exact)


class Unreadable(dict):
    def items(self):
        raise OSError("unreadable")


@pytest.mark.slow
def test_neither_results_nor_errors_leak_references():
    name, number, fraction = "".join(["na", "me"]), int("1" * 30), float("0.25")  # noqa: FLY002 - avoids interning
    fields = {name: {"$sum": number}, "f": Sum(fraction), "o": {"$overwrite": number}, "p": fraction}
    items = [fields, {"data": fields}, OrderedDict(fields), event(b'{"f":{"$sum":1}}'), event(b"[]"), None]

    def failing():
        yield from items
        raise OSError("the source failed")

    def fold_in_all_ways():
        aggregate.aggregate_events(items, {name: number})
        aggregate.aggregate_events(items, exact=True)
        for broken in (failing(), [*items, Unreadable(a=1)], [*items, {"f": Sum(Decimal("1e-900"))}], None):
            with pytest.raises((OSError, InvalidRequest, TypeError)):
                aggregate.aggregate_events(broken, exact=True)

    def counts():
        gc.collect()
        return [sys.getrefcount(each) for each in (name, number, fraction, fields, items, *items[:-1])]

    fold_in_all_ways()
    before, blocks = counts(), sys.getallocatedblocks()
    for _ in range(500):
        fold_in_all_ways()
    assert counts() == before
    assert sys.getallocatedblocks() - blocks < 400
