"""Folds the data of events into a state, which is a plain dict.

A field tagged as `Sum(1)` or `{"$sum": 1}` is added to the value in the state. An `Overwrite` or an untagged field
replaces that value. Folding keeps the tags, so that it can be continued later; `finalize` removes them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from shoal.base.decimals import add_exactly, exact_value
from shoal.base.tagged import Overwrite, Sum, add, fields_of, is_number, read_tag
from shoal.types import Event, Snapshot

Decode = Callable[[bytes, str | None], Any]
"""Decodes a payload of the given content type."""


def fields(events: Iterable[Event], decode: Decode) -> Iterator[Mapping[str, Any]]:
    """Yield `{"data": ...}` for each event, as input for `foldl`. Events whose data is not a mapping are skipped."""
    for event in events:
        data = decode(event.data_raw, event.content_type)
        if isinstance(data, Mapping):
            yield {"data": data}


def foldl(
    events: Iterable[Any], initial: Mapping[str, Any] | None = None, *, exact: bool = False
) -> dict[str, Any]:
    """Fold `events` in order into `initial`. The resulting state keeps its `Sum` and `Overwrite` wrappers.

    - An event contributes its data.
    - A mapping contributes its value for the key `data` if that value is a mapping, and otherwise itself.
    - All other items are ignored.

    With `exact`, numbers are added in decimal, so that 0.1 and 0.2 give 0.3. A number that a float would round is
    returned as a Decimal, and a sum of more than 700 digits raises InvalidRequest.
    """
    state = {} if initial is None else dict(initial)
    for item in events:
        for name, value in (fields_of(item, exact=exact) or {}).items():
            if type(value) is dict:
                value = read_tag(value)  # noqa: PLW2901 - the same value, as the tag it stands for
            state[name] = _added(state, name, value, exact=exact) if isinstance(value, Sum) else value
    return state


def foldr(
    events: Sequence[Any], initial: Mapping[str, Any] | None = None, *, exact: bool = False
) -> dict[str, Any]:
    """Fold like `foldl`, but from the last event to the first. A plain field thus ends up with its oldest value."""
    return foldl(reversed(events), initial, exact=exact)


def finalize(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state with its top-level `Sum` and `Overwrite` values unwrapped. Nested values are unchanged."""
    return {name: _untagged(value) for name, value in state.items()}


def aggregate(
    events: Iterable[Any],
    snapshot: Snapshot | Mapping[str, Any] | None = None,
    options: Mapping[str, Any] | None = None,
    *,
    finalize: bool = True,
    initial_state: Mapping[str, Any] | None = None,
    exact: bool = False,
) -> dict[str, Any]:
    """Fold `events` into the snapshot's data. If `finalize` is true, unwrap the `Sum` and `Overwrite` values.

    `initial_state` is used only without a snapshot. A snapshot whose data is not a mapping counts as an empty state.
    `exact` is described in `foldl`. The keyword arguments may also be given in the mapping `options`.
    """
    if options:
        return aggregate(
            events,
            snapshot,
            **{"finalize": finalize, "initial_state": initial_state, "exact": exact, **options},
        )
    start: Any = initial_state if snapshot is None else snapshot
    if isinstance(start, Snapshot):
        start = exact_value(start.data_raw, start.content_type) if exact else start.data
    state = foldl(events, start if snapshot is None or isinstance(start, Mapping) else None, exact=exact)
    return _finalize(state) if finalize else state


_finalize = finalize  # an alias, because the parameter `finalize` of `aggregate` shadows the function


def _added(state: Mapping[str, Any], name: str, new: Sum, *, exact: bool) -> Sum:
    current = state.get(name)
    if type(current) is Sum and type(current.value) is int and type(new.value) is int:
        # A fast path: the general code below gives the same result but takes three times as long.
        return Sum(current.value + new.value)
    if not is_number(new.value):
        return new
    current = read_tag(current)
    if isinstance(current, Sum):
        current = current.value
    if not is_number(current):
        return new
    return Sum(add_exactly(current, new.value, name) if exact else add(current, new.value))


def _untagged(value: Any) -> Any:
    value = read_tag(value)
    return value.value if isinstance(value, (Sum, Overwrite)) else value
