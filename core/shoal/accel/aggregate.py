"""Folds the data of many events into a state, and computes sums, counts and statistics from it.

An item is an event or a mapping (see `shoal.base.tagged.fields_of`). Integers of any size stay exact, because they are
never converted to floats. Folding uses the C extension if that is installed.
"""

# In a fold, each field of an event replaces that field of the state, unless its value has a *tag*. `Sum(5)`, which is
# `{"$sum": 5}` in JSON, adds 5 instead. `Overwrite` replaces explicitly. `read_tag` turns the JSON form into these
# classes. So `{"n": 1}` and then `{"n": {"$sum": 5}}` give the state `{"n": Sum(6)}`, which `finalize` makes `{"n":
# 6}`.

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping
from decimal import Decimal
from functools import partial
from typing import Any, Literal, NamedTuple

from shoal.accel import native
from shoal.base.decimals import add_exactly
from shoal.base.tagged import Overwrite, Sum, add, fields_of, is_number, read_tag
from shoal.errors import InvalidRequest
from shoal.types import Event


class AggregationStats(NamedTuple):
    """Three counts: all items, the items that have fields, and the distinct field names."""

    total_events: int
    events_with_data: int
    unique_fields: int


def is_native() -> bool:
    """Whether the C extension does the folding."""
    return native.load(native.EXTENSION) is not None


def implementation() -> Literal["native", "python"]:
    """The name of the implementation in use."""
    return native.name(is_native())


def aggregate_events(
    events: Iterable[Any],
    initial: Mapping[str, Any] | None = None,
    finalize: bool = True,  # noqa: FBT001, FBT002 - erl-esdb passes it by position
    *,
    exact: bool = False,
) -> dict[str, Any]:
    """Fold `events` in order into a copy of `initial`, by the rules of `shoal.aggregator.foldl`.

    If `finalize` is true, unwrap the `Sum` and `Overwrite` values of the result.
    """
    state = _fold(events, initial, exact=exact, wrapped=True)
    return _finalize(state) if finalize else state


def fold_payloads(
    payloads: Iterable[Any], state: Mapping[str, Any], *, exact: bool = False
) -> dict[str, Any]:
    """Fold decoded payloads into a copy of `state`. The result keeps its `Sum` and `Overwrite` tags.

    A payload that is not a mapping is skipped.
    """
    return _fold(payloads, state, exact=exact, wrapped=False)


def merge_tagged_batch(
    pairs: Iterable[tuple[str, Any]], state: Mapping[str, Any], *, exact: bool = False
) -> dict[str, Any]:
    """Fold (field name, value) pairs into a copy of `state`. The result keeps its `Sum` and `Overwrite` tags."""
    return fold_payloads(({name: value} for name, value in pairs), state, exact=exact)


def finalize(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state with its top-level `Sum` and `Overwrite` values unwrapped. Nested values are unchanged."""
    return {name: _untagged(value) for name, value in state.items()}


_finalize = finalize  # an alias, because a parameter of `aggregate_events` shadows the function


def sum_field(events: Iterable[Any], field: str, *, exact: bool = False) -> int | float | Decimal:
    """Sum the numbers and `Sum` tags in `field`, ignoring other values. With `exact`, nothing is rounded.

    Raises InvalidRequest at a `Sum` of something that is no number.
    """
    total: int | float | Decimal = 0
    for item in events:
        value = read_tag((fields_of(item, exact=exact) or {}).get(field))
        if isinstance(value, Sum):
            value = _added(None, value.value, field, exact, item)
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
    """Count the events, the events that have fields, and the distinct field names."""
    total = with_data = 0
    names: set[str] = set()
    for item in events:
        total += 1
        if (fields := fields_of(item)) is not None:
            with_data += 1
            names.update(fields)
    return AggregationStats(total, with_data, len(names))


def _fields(events: Iterable[Any]) -> Iterator[Mapping[str, Any]]:
    return (fields for item in events if (fields := fields_of(item)) is not None)


def _fold(
    items: Iterable[Any], initial: Mapping[str, Any] | None, *, exact: bool, wrapped: bool
) -> dict[str, Any]:
    """Fold `items` into a state. If `wrapped` is true, the items are events or mappings that contain the payloads.

    Otherwise the items are the payloads themselves.
    """
    state = {} if initial is None else dict(initial)
    fields: Callable[[Any], Mapping[str, Any] | None] = _if_mapping
    if wrapped:
        fields = partial(fields_of, exact=True) if exact else fields_of
    if (extension := native.load(native.EXTENSION)) is not None:
        # This does in C what the loop below does. It is handed the Python functions and classes that it needs.
        extension.fold(items, state, exact, wrapped, fields, _added, Sum, Overwrite, Event)
        return state
    for item in items:
        for name, value in (fields(item) or {}).items():
            tag = read_tag(value) if type(value) is dict else value
            state[name] = (
                Sum(_added(state.get(name), tag.value, name, exact, item)) if isinstance(tag, Sum) else tag
            )
    return state


def _if_mapping(payload: Any) -> Mapping[str, Any] | None:
    return payload if type(payload) is dict or isinstance(payload, Mapping) else None


def _added(current: Any, number: Any, name: str, exact: bool, item: Any) -> Any:  # noqa: FBT001 - called by native code
    """Add `number`, which comes from `item`, to a field's current value. None counts as no value."""
    if type(current) is Sum and type(current.value) is int and type(number) is int:
        # A fast path: the general code below gives the same result but takes three times as long.
        return current.value + number
    if not is_number(number):
        raise _no_number(item, name, "of", number)
    current = _untagged(current)
    if current is None:
        return number
    if not is_number(current):
        raise _no_number(item, name, "onto", current)
    return add_exactly(current, number, name) if exact else add(current, number)


def _no_number(item: Any, name: str, relation: Literal["of", "onto"], value: Any) -> InvalidRequest:
    """Return the error for a sum that cannot be added. It names the event, if `item` is a recorded one."""
    problem = f"a $sum {relation} {value!r:.80}, which is no number, in the field {name!r:.80}"
    # The mapping is an event as the HTTP API and the commands write it.
    fields = item if isinstance(item, Mapping) and isinstance(item.get("data"), Mapping) else {}
    stream_id, version = (getattr(item, key, fields.get(key)) for key in ("stream_id", "version"))
    if not (isinstance(stream_id, str) and isinstance(version, int)):
        return InvalidRequest(f"an item has {problem}: correct the item", field=name)
    save = shlex.join(("shoal", "snapshot", "save", stream_id, str(version)))
    return InvalidRequest(
        f"version {version} of stream {stream_id!r} has {problem}. To mend the stream, save the whole state that is "
        f"right after that event as a snapshot, with `{save} STATE` or `snapshots.save({stream_id!r}, {version}, "
        "state)`. A left fold then starts from that snapshot",
        stream_id=stream_id,
        version=version,
        field=name,
    )


def _untagged(value: Any) -> Any:
    value = read_tag(value)
    return value.value if isinstance(value, (Sum, Overwrite)) else value
