"""Applies to the events of a roll-up what a series applies to single events: the judgement, the sieve and outages.

A roll-up keeps no single readings, so it must leave out the same ones as a series does before they are gone.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache
from operator import sub
from typing import Any

from shoal.model.series.flags import flag_of, places
from shoal.model.series.judgement import FieldRules, judge
from shoal.model.series.outages import Pause
from shoal.model.series.quantities import CODES
from shoal.model.series.roll_ups import path_of, pointer
from shoal.model.series.roll_ups_codec import Cell, Key, Reader, RollUp
from shoal.model.series.roll_ups_fields import NUMBER_FIELDS, Reading
from shoal.model.series.series import interpretations
from shoal.model.series.tracker import Cells, Tracker

Rules = Callable[[str], FieldRules]
"""Returns the rules of the column with a given name."""


class Judge:
    """Judges the events that one row of a stream gets. `earlier` is the row before it, if there is one."""

    def __init__(self, stream_id: str, rules: Rules, earlier: RollUp | None) -> None:
        self._stream_id = stream_id
        self.rules = cache(rules)
        self._places = cache(_places)
        self._earlier = cache(lambda: earlier and Reader(earlier))
        self._earlier_cells = cache(self._cells_in_earlier)

    def sift(self, readings: Sequence[Reading], data: Sequence[Any], columns: Collection[Key]) -> None:
        """Replace by blanks the values that have failed or are taken out. `data` is that of each reading's event."""
        counts = Counter(name for each in readings for name in (*each.numbers, *each.states))
        sieves = {name: sieve for name in counts if (sieve := self.rules(name).sieve)}
        # A flag may also stand in place of a field, which must then be one that the sensor usually has.
        usual: dict[str, list[str]] = defaultdict(list)
        if any(each.flagged for each in readings):
            keys = (*columns, *(reader.column_keys() if (reader := self._earlier()) else ()))
            for name in {*dict(counts.most_common(NUMBER_FIELDS)), *(key.name for key in keys)}:
                for place in self._places(name):
                    usual[place].append(name)
        for reading, own_data in zip(readings, data, strict=True):
            numbers = reading.numbers
            suspects = {name for place in reading.flagged for name in usual.get(place, ())}
            if reading.flagged or not CODES.isdisjoint(numbers.values()):
                suspects.update(
                    name
                    for name in (*numbers, *reading.states)
                    if numbers.get(name) in CODES or not self._places(name).isdisjoint(reading.flagged)
                )
            failed = [name for name in sorted(suspects) if self._has_failed(reading, name, own_data)]
            for values in (numbers, reading.states):
                rejected = [
                    name
                    for name in sieves
                    if name in values and sieves[name].rejects(reading.clock_us, values[name])
                ]
                for name in (*failed, *rejected):
                    values.pop(name, None)
                    reading.blanks.append(name)

    def _has_failed(self, reading: Reading, name: str, data: Any) -> bool:
        path = path_of(name)
        quantity = self.rules(name).quantity(self._stream_id, reading.event_type, path)
        return judge(
            reading.numbers.get(name), flag_of(data, path) if reading.flagged else None, quantity
        ).has_failed

    def outages_us(
        self, key: Key, cells: Mapping[int, Cell], start_us: int, added: Sequence[tuple[Any, ...]]
    ) -> list[int]:
        """Return the times at which outages end a value within one interval. A series finds those between intervals.

        `added` has the interval's new readings and blanks in order. Each begins with its time, position and value.
        """
        old = cells.get(start_us)
        if old is not None:
            added = [each for each in added if each[:2] > old.last[:2]]
        if len(added) < (1 if old else 2):
            return []
        found: list[Pause] = []
        tracker = Tracker(found.append, self.rules(key.name).pace_us)
        times_us, _, values, *_ = zip(*added, strict=True)
        pauses_us = [*map(sub, times_us[1:], times_us)]
        # Most sensors keep their pace, and then the earlier intervals are not needed.
        if old is None and len(pauses_us) > 1 and not tracker.matters(max(pauses_us), min(pauses_us)):
            return []
        own = [_summary(cells[each]) for each in sorted(cells) if each <= start_us]
        if earlier := [*self._earlier_cells(key), *own]:
            tracker.add_cells(Cells(*zip(*earlier, strict=True)), 0, len(earlier))
        tracker.add_values(times_us, values)
        return [each.gap_from_us for each in found if each.since_us >= start_us and each.gap_from_us]

    def _cells_in_earlier(self, key: Key) -> list[tuple[Any, ...]]:
        if (reader := self._earlier()) is None or key not in reader:
            return []
        starts_us, counts, firsts_us, lasts_us, _ = reader.timing(key)
        minima, maxima, _, lasts, *_ = reader.values(key, starts_us)
        return [*zip(firsts_us, lasts_us, counts, minima, maxima, lasts, strict=True)]


def _places(name: str) -> set[str]:
    """Return the names of the objects in which the flag of a column may stand."""
    return {pointer(parents) for steps in interpretations(path_of(name)) for parents, _ in places(steps)}


def _summary(cell: Cell) -> tuple[Any, ...]:
    return cell.first_us, cell.last.clock_us, cell.events, cell.lows[0][0], cell.highs[0][0], cell.last.number
