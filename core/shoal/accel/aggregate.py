"""Computes sums, counts and statistics directly from the data of many events.

An item is an event or a mapping (see `shoal.base.tagged.fields_of`). Integers of any size stay exact, because they are
never converted to floats.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from decimal import Decimal
from typing import Any, Literal, NamedTuple

from shoal.base.decimals import add_exactly
from shoal.base.tagged import Sum, add, fields_of, is_number, read_tag


class AggregationStats(NamedTuple):
    """Three counts: all items, the items that have fields, and the distinct field names."""

    total_events: int
    events_with_data: int
    unique_fields: int


def is_native() -> bool:
    """Return False: there is no native implementation, because no dependency aggregates faster than Python."""
    return False


def implementation() -> Literal["native", "python"]:
    """The name of the implementation in use."""
    return "native" if is_native() else "python"


def sum_field(events: Iterable[Any], field: str, *, exact: bool = False) -> int | float | Decimal:
    """Sum the numbers and `Sum` tags in `field`, ignoring other values. With `exact`, nothing is rounded."""
    total: int | float | Decimal = 0
    for fields in _fields(events, exact=exact):
        value = read_tag(fields.get(field))
        if isinstance(value, Sum):
            value = value.value
        if is_number(value):
            total = add_exactly(total, value, field) if exact else add(total, value)
    return total


def count_where(events: Iterable[Any], field: str, value: Any) -> int:
    """Count the items whose `field` equals `value`. Types must match too, so 1, 1.0 and true all differ."""
    kind = type(value)
    return sum(
        1
        for fields in _fields(events)
        if field in fields and type(fields[field]) is kind and fields[field] == value
    )


def aggregation_stats(events: Iterable[Any]) -> AggregationStats:
    """Count the items and their fields."""
    items = list(events)
    with_data = list(_fields(items))
    names = {name for fields in with_data for name in fields}
    return AggregationStats(len(items), len(with_data), len(names))


def _fields(events: Iterable[Any], *, exact: bool = False) -> Iterator[Mapping[str, Any]]:
    return (fields for item in events if (fields := fields_of(item, exact=exact)) is not None)
