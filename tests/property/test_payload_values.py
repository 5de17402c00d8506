"""Every JSON-like value survives a round trip, and its digest depends on the value, not on its serialisation."""

from __future__ import annotations

import json
from math import inf
from typing import Any

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st

from shoal.base.tagged import Sum
from shoal.model.encoding.cbor import decode_cbor
from shoal.model.encoding.content_digest import content_digest
from shoal.model.encoding.strict_json import check_json
from shoal.model.encoding.values import encode_value
from shoal.types import CBOR, Limits, decode_payload

LIMITS = Limits()

TEXTS = st.text(st.characters(codec="utf-8"), max_size=8)
INT64 = st.integers(-(2**63), 2**64 - 1)
NUMBERS = INT64 | st.floats(allow_nan=False, allow_infinity=False)
SCALARS = st.none() | st.booleans() | NUMBERS | TEXTS


def containers(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.lists(inner, max_size=4) | st.dictionaries(TEXTS, inner, max_size=4)


JSON_VALUES = st.recursive(SCALARS | st.integers(), containers, max_leaves=12)
CBOR_VALUES = st.recursive(SCALARS | st.binary(max_size=8), containers, max_leaves=12)


def shuffled(value: Any, whole_below: float = inf) -> Any:
    """Returns an equivalent value in which the keys of each dict are in reverse order.

    A float without a fraction becomes an int if its magnitude is below `whole_below`.
    """
    if isinstance(value, dict):
        return {key: shuffled(value[key], whole_below) for key in reversed(list(value))}
    if isinstance(value, list):
        return [shuffled(item, whole_below) for item in value]
    whole = isinstance(value, float) and value.is_integer() and abs(value) < whole_below
    return int(value) if whole else value


def digest(data: bytes, content_type: str | None = None) -> bytes:
    """Returns the digest of `data`, and checks that rounding its numbers to doubles does not change the digest."""
    rounded, exact = (
        content_digest("t", data, content_type, None, None, None, exact=exact) for exact in (False, True)
    )
    assert rounded == exact
    return exact


@pytest.mark.slow
@given(JSON_VALUES)
def test_a_json_value_round_trips(value: Any) -> None:
    raw, content_type = encode_value(value, LIMITS)
    assert content_type is None
    assert check_json(raw, LIMITS) == decode_payload(raw, None) == json.loads(raw) == value


@given(CBOR_VALUES)
def test_a_value_with_bytes_round_trips(value: Any) -> None:
    raw, content_type = encode_value([value, b"x"], LIMITS)
    assert content_type == CBOR
    assert decode_cbor(raw, LIMITS) == decode_payload(raw, CBOR) == [value, b"x"]


@pytest.mark.slow
@given(JSON_VALUES)
def test_the_serialisation_does_not_change_the_digest(value: Any) -> None:
    raw, _ = encode_value(value, LIMITS)
    other = json.dumps(shuffled(value), indent=1, ensure_ascii=True).encode()
    assert digest(raw) == digest(other)


@pytest.mark.slow
@given(st.recursive(SCALARS, containers, max_leaves=12))
def test_json_and_cbor_have_the_same_digest(value: Any) -> None:
    raw, _ = encode_value(value, LIMITS)
    # 2**63, as cbor2 may encode larger integers as tagged bignums.
    other = cbor2.dumps(shuffled(value, 2.0**63))
    assert digest(raw) == digest(cbor2.dumps(value), CBOR) == digest(other, CBOR)


@pytest.mark.slow
@given(JSON_VALUES, JSON_VALUES)
def test_different_values_have_different_digests(left: Any, right: Any) -> None:
    same = json.dumps(shuffled(left), sort_keys=True) == json.dumps(shuffled(right), sort_keys=True)
    assert (digest(encode_value(left, LIMITS)[0]) == digest(encode_value(right, LIMITS)[0])) is same


@pytest.mark.slow
@given(st.dictionaries(TEXTS, JSON_VALUES | st.builds(Sum, NUMBERS), max_size=4))
def test_tags_are_encoded_as_objects(value: dict[str, Any]) -> None:
    raw, _ = encode_value(value, LIMITS)
    plain = {key: {"$sum": item.value} if isinstance(item, Sum) else item for key, item in value.items()}
    assert json.loads(raw) == plain
