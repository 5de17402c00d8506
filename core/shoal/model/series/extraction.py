"""Takes the values of a series out of the data of many events at once, and leaves out the readings that have failed."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from itertools import compress, count, repeat
from typing import Any, Final

from shoal.model.series.blocks import BLANK_STATE, Values
from shoal.model.series.flags import flag_of, places, with_bad_flags
from shoal.model.series.judgement import judge
from shoal.model.series.quantities import CODES, Quantity, quantity_named
from shoal.model.series.series import (
    ABSENT,
    FieldPath,
    Fields,
    interpretations,
    number_in,
    state_in,
    value_at,
)

_PLAIN: Final = frozenset({float, int, bool, str, type(None), type(ABSENT)})


class Batch:
    """The decoded data of some events, with their streams and types."""

    def __init__(self, data: list[Any], streams: Sequence[str], types: Sequence[str]) -> None:
        self._data = data
        self._streams = streams
        self._types = types
        self._flagged: dict[FieldPath, set[int]] = {}

    def column(
        self, path: FieldPath, *, states: bool = False, codes: tuple[float, ...] | None = None
    ) -> tuple[list[Any], list[int]]:
        """Return a field's value in each event, and the indexes of the failed readings, which have become blanks.

        None stands for an event that lacks the field, or a state in it. `codes` replaces those of the field's name.
        """
        raw = self._raw(path)
        values: list[Any] = [*map(state_in, raw)] if states else _numbers(raw)
        flagged = set().union(
            *(self._flagged_in(at) for each in interpretations(path) for at, _ in places(each))
        )
        coded = (
            {each for each in {*values} if number_in(each) in CODES} if states else CODES.intersection(values)
        )
        failed = []
        # An outage brings the same case many times in a row, which is judged only once.
        verdicts: dict[Any, bool] = {}
        for at in flagged.union(compress(count(), map(coded.__contains__, values)) if coded else ()):
            flag = flag_of(self._data[at], path) if at in flagged else None
            if (case := (values[at], flag, self._streams[at], self._types[at])) not in verdicts:
                quantity = quantity_named(*case[2:], path) if codes is None else Quantity(codes)
                verdicts[case] = judge(number_in(values[at]), flag, quantity).has_failed
            if verdicts[case]:
                values[at] = BLANK_STATE if states else math.nan
                failed.append(at)
        return values, failed

    def _raw(self, path: FieldPath) -> list[Any]:
        """Return the field's value in each event. Objects and arrays are `ABSENT`, so that none stays in memory."""
        # This is a fast path for plain values in nested objects, which needs no loop in Python.
        with suppress(TypeError):  # some data lacks an object on the way
            found = [*map(dict.get, self._descended(path[:-1]), repeat(path[-1]), repeat(ABSENT))]
            types = {*map(type, found)}
            # Where a dotted path leads nowhere, it may be a single key.
            if types <= _PLAIN and (len(path) == 1 or types.isdisjoint({type(None), type(ABSENT)})):
                return found
        values = (value_at(each, path, ABSENT) for each in self._data)
        return [ABSENT if isinstance(each, dict | list) else each for each in values]

    def _descended(self, path: FieldPath) -> list[Any]:
        objects = self._data
        for step in path:
            objects = [*map(dict.get, objects, repeat(step))]
        return objects

    def _flagged_in(self, path: FieldPath) -> set[int]:
        """Return the indexes of the events whose object at `path` may have a bad flag."""
        if path not in self._flagged:
            try:
                objects = self._descended(path)
            except TypeError:
                objects = [value_at(each, path) for each in self._data]
            if {*map(type, objects)} != {dict}:
                objects = [each if isinstance(each, dict) else {} for each in objects]
            self._flagged[path] = {*with_bad_flags(objects)}
        return self._flagged[path]


class Collector:
    """Collects the values of one series from the batches of its events."""

    def __init__(self, fields: Fields) -> None:
        self._fields = fields
        self._values: list[Any] = []
        self._bounds: tuple[list[Any], list[Any]] = [], []
        self._failed: list[int] = []

    def add(self, batch: Batch) -> None:
        """Add the next events."""
        fields = self._fields
        values, failed = batch.column(fields.value, states=fields.states, codes=fields.codes)
        self._failed += (len(self._values) + at for at in failed)
        self._values += values
        for column, path in zip(self._bounds, (fields.minimum, fields.maximum), strict=True):
            if path is not None and not fields.states:
                # An event without a usable minimum or maximum has its value in that place.
                pairs = zip(batch.column(path)[0], values, strict=True)
                column.extend(
                    value if bound is None or math.isnan(bound) else bound for bound, value in pairs
                )

    def values(self, times_us: Sequence[int], positions: Sequence[int]) -> Values:
        """Return the values in time order, given the times and the positions of all added events."""
        values = self._values
        failed = [False] * len(values) if self._failed else []
        for at in self._failed:
            failed[at] = True
        columns = (times_us, positions, values, *self._bounds, failed)
        # This is a fast path for when nothing is left out, and both the times and the positions already ascend.
        if None not in values and all([*each] == sorted(each) for each in columns[:2]):
            return Values(*([*each] for each in columns))
        order = [*compress(range(len(values)), [value is not None for value in values])]
        # Sorting is stable, so values of the same time stay in the order of their positions.
        order.sort(key=positions.__getitem__)
        order.sort(key=times_us.__getitem__)
        return Values(*([*map(column.__getitem__, order)] if column else [] for column in columns))


def _numbers(raw: list[Any]) -> list[Any]:
    """Convert `[21, "error", ABSENT]` to `[21.0, NaN, None]`."""
    if {*map(type, raw)} <= {float, int}:
        with suppress(OverflowError):
            if math.isfinite(sum(numbers := [*map(float, raw)])):
                return numbers  # fast path: all items are finite numbers
    return [
        None if each is ABSENT else math.nan if (number := number_in(each)) is None else number
        for each in raw
    ]
