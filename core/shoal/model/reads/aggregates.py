"""Folds the data of events into a state, which is a plain dict.

A field wrapped as `Sum(1)` or `{"$sum": 1}` is added to the state's value for that field. A plain field, or one wrapped
in `Overwrite`, replaces the state's value. The state keeps the wrappers, so that more events can be folded in later.
`finalize` removes the wrappers.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from shoal.accel.aggregate import aggregate_events
from shoal.base.decimals import exact_value
from shoal.types import Snapshot


def foldl(
    events: Iterable[Any], initial: Mapping[str, Any] | None = None, *, exact: bool = False
) -> dict[str, Any]:
    """Fold `events` in order into `initial`. The resulting state keeps its `Sum` and `Overwrite` wrappers.

    - An event contributes its data.
    - A mapping contributes its value for the key `data` if that value is a mapping, and otherwise itself.
    - All other items are ignored.

    Raises InvalidRequest at a `Sum` of something that is no number, or onto a value other than a number or None.

    With `exact`, numbers are added in decimal, so that 0.1 and 0.2 give 0.3. A number that a float would round is
    returned as a Decimal, and a sum of more than 700 digits raises InvalidRequest.
    """
    return aggregate_events(events, initial, finalize=False, exact=exact)


def foldr(
    events: Sequence[Any], initial: Mapping[str, Any] | None = None, *, exact: bool = False
) -> dict[str, Any]:
    """Fold like `foldl`, but from the last event to the first. A plain field thus ends up with its oldest value."""
    return foldl(reversed(events), initial, exact=exact)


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
    initial = start if snapshot is None or isinstance(start, Mapping) else None
    return aggregate_events(events, initial, finalize, exact=exact)
