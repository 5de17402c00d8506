"""What one event adds to a series, computed in the plainest way, for comparison with the store."""

from __future__ import annotations

from typing import Any

from shoal.model.series.series import FieldPath, Fields, Summary, Value, number_in, state_in, value_at


def summary_of(data: Any, fields: Fields, clock_us: int, position: int) -> Summary | None:
    """The summary of one event, or None if its data has no value in the field."""
    if fields.states:
        state = state_in(value_at(data, fields.value))
        return None if state is None else Summary(state, state, Value(clock_us, position, state), 1, 0.0)
    paths = (fields.value, fields.minimum, fields.maximum)
    value, minimum, maximum = (None if path is None else number_at(data, path) for path in paths)
    if value is None:
        return None
    last = Value(clock_us, position, value)
    return Summary(
        value if minimum is None else minimum, value if maximum is None else maximum, last, 1, value
    )


def number_at(data: Any, path: FieldPath) -> float | None:
    """The number at a path in the data of an event, or None if there is none. See `number_in`."""
    return number_in(value_at(data, path))
