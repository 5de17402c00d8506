"""The building blocks of aggregation: reading an item's fields, decoding tagged values, and adding numbers.

A tag says how an event's field changes the aggregated state. It is encoded as `{"$sum": n}` or `{"$overwrite": value}`.
"""

from __future__ import annotations

from collections.abc import Mapping
from decimal import Decimal
from math import isfinite
from typing import Any

import msgspec

from shoal.base.decimals import exact_value
from shoal.types import Event


class Sum(msgspec.Struct, frozen=True):
    """A tag that adds `value` to the state's field. A fold raises InvalidRequest if `value` is no number."""

    value: Any = msgspec.field(name="$sum")


class Overwrite(msgspec.Struct, frozen=True):
    """Marks a value in event data that replaces the field of the aggregated state."""

    value: Any = msgspec.field(name="$overwrite")


_TAGS = {"$sum": Sum, "$overwrite": Overwrite}


def read_tag(value: Any) -> Any:
    """Convert a JSON operator such as `{"$sum": 5}` to `Sum` or `Overwrite`. Return other values unchanged."""
    if type(value) is dict and len(value) == 1:
        ((key, inner),) = value.items()
        tag = _TAGS.get(key)
        if tag is not None:
            return tag(inner)
    return value


def fields_of(item: Any, *, exact: bool = False) -> Mapping[str, Any] | None:
    """Return the fields of `item` that are to be aggregated.

    - For an event, return its `data`. With `exact`, numbers keep all their digits.
    - For a mapping, return `item["data"]` if that is a mapping too, and otherwise `item` itself.
    - For anything else, including an event whose data is not a mapping, return None.
    """
    if isinstance(item, Mapping):
        inner = item.get("data")
        return inner if isinstance(inner, Mapping) else item
    if exact and isinstance(item, Event):
        data = exact_value(item.data_raw, item.content_type)
    else:
        data = getattr(item, "data", None)
    return data if isinstance(data, Mapping) else None


def is_number(value: Any) -> bool:
    """Return whether `value` is a finite number. Booleans do not count as numbers."""
    if isinstance(value, (float, Decimal)):
        return isfinite(value)
    return isinstance(value, int) and not isinstance(value, bool)


def add(left: float | Decimal, right: float | Decimal) -> int | float:
    """Add two numbers, converting each Decimal to a float.

    If the sum is too large for a float, return it as an int, because JSON cannot represent infinity.
    """
    left = float(left) if isinstance(left, Decimal) else left
    right = float(right) if isinstance(right, Decimal) else right
    try:
        finite = isfinite(left + right)
    except OverflowError:  # the int is too large for a float
        finite = False
    return left + right if finite else int(left) + int(right)
