"""Keeps the newest few values of each field of a stream, so that a rare field is found without a search.

An index covers one unbroken range of a stream's versions. For each event type, field and kind of value (number,
boolean, text or blank), it keeps the `KEPT_VALUES` newest values. It also notes the highest version with a value that
it has dropped. When old events are removed, that shows whether a dropped value may be needed again.

Two terms help to avoid work on the many events that look alike:

- The *shape* of decoded data is its fields and the kinds of their values. Only the newest events of a shape matter.
- The *outline* of a JSON text is that text with 1 for each digit of its values: `{"t2":20.5}` has the outline
  `{"t2":11.1}`. Texts with the same outline have the same shape, so they can be grouped without being decoded.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator
from heapq import nlargest
from itertools import islice
from math import inf, isfinite
from operator import itemgetter
from typing import Any, Final, NamedTuple

import msgspec

from shoal.model.series.flags import GATEWAY_VALUES, Flag, flag_instead_of, flag_of, has_bad_flag, places
from shoal.model.series.series import FieldPath, leaves, number_in, state_in

LEAVES: Final = 256
"""The maximum number of fields that are examined in each event."""
KEPT_VALUES: Final = 4
"""How many values of a field are kept. Several are needed to tell a state from a label, and to find the interval."""
KEPT_FIELDS: Final = 512
_PATH_CHARACTERS: Final = 1_024
_DEPTH: Final = 32
_ABSENCE: Final = "\0"
"""No series can name a field with this step in its path."""
_GATEWAY_VALUE: Final = "value"
_ANY_FIELD: Final = ""
_SAME_DIGITS: Final = bytes.maketrans(b"0123456789", b"1" * 10)
_KEY_WITH_DIGIT: Final = re.compile(rb'"[^"1]*+1[^"]*+(?="\s*:)')
"""Like `_DIGITS_MATTER`, it is applied to JSON in which every digit has been replaced by 1."""
_DIGITS_MATTER: Final = re.compile(rb"\\|1(?:\.?[eE]\+?111|1{308})")
"""An escape, or a number that may be too large for a float."""

FieldKey = tuple[str, FieldPath]
"""An event type, and a path in the data of such events."""


class Sample(NamedTuple):
    """An event's data, or one value in it. Samples sort by `time_us`, and the later event wins a tie.

    `own_us` is the event's time. `time_us` is the same, except that it is never later than the event's arrival. A value
    has its bad `flag`, if there is one.
    """

    time_us: int
    position: int
    version: int
    own_us: int
    value: Any
    flag: Flag | None = None


class _Field(msgspec.Struct, array_like=True):
    """A field's newest values of one kind. `dropped` is the highest version with a value that was not kept."""

    samples: list[Sample] = []
    dropped: int = -1


class FieldIndex(msgspec.Struct, array_like=True):
    """The newest values of each field in the versions `low` to `high` of a stream.

    - `first` is the stream's first readable version.
    - `chain` is the hash of the event at `high`, and `corrections` holds the time corrections that were in force.
    - `overflow` is the highest version with a field that exceeded a limit.
    """

    first: int = 0
    low: int = 0
    high: int = -1
    chain: str | None = None
    corrections: str | None = None
    overflow: int = -1
    fields: dict[tuple[str, FieldPath, str], _Field] = {}
    """The key is the event type, the field's path, and the kind of its values (see `_kind`)."""

    def copy(self) -> FieldIndex:
        """Return an index that can be changed without changing this one."""
        fields = {key: _Field([*each.samples], each.dropped) for key, each in self.fields.items()}
        return msgspec.structs.replace(self, fields=fields)

    def add(self, events: Iterable[tuple[str, Sample]]) -> None:
        """Add events, given as pairs of type and data, in any order."""
        # Most events of a stream have the same fields, so only the newest of each shape need to be taken apart.
        shapes: dict[tuple[str, Hashable], list[Sample]] = defaultdict(list)
        for event_type, event in events:
            shapes[event_type, shape_of(event.value)].append(event)
        for (event_type, _), alike in shapes.items():
            alike.sort(reverse=True)
            dropped = max((each.version for each in alike[KEPT_VALUES:]), default=-1)
            for event in alike[:KEPT_VALUES]:
                self._add(event_type, event, dropped)
        if len(self.fields) > KEPT_FIELDS:
            # Keep the fields that were sent last, by the time and position of their newest sample.
            kept = {*nlargest(KEPT_FIELDS, self.fields, key=lambda key: self.fields[key].samples[0][:2])}
            for key in self.fields.keys() - kept:
                field = self.fields.pop(key)
                self.overflow = max(self.overflow, field.dropped, *(each.version for each in field.samples))

    def _add(self, event_type: str, event: Sample, dropped: int) -> None:
        """Add the fields of one event. `dropped` is the highest version of its shape that `add` skips, or -1."""
        remaining_leaves = flagged_leaves(event.value)
        for steps, value, flag in islice(remaining_leaves, LEAVES):
            if (kind := _kind(value)) is None or not _is_storable(steps):
                continue
            field = self.fields.setdefault((event_type, steps, kind), _Field())
            field.samples.append(Sample(*event[:4], number_in(value) if kind == "number" else value, flag))
            field.samples.sort(reverse=True)
            field.dropped = max(field.dropped, dropped)
            if len(field.samples) > KEPT_VALUES:
                field.dropped = max(field.dropped, field.samples.pop().version)
        if next(remaining_leaves, None) is not None:
            self.overflow = max(self.overflow, event.version, dropped)

    def settled_until_us(self, event_type: str, data: Any) -> float:
        """Return the time up to which an event below `low` with the shape of `data` would not change the index."""
        remaining_leaves = leaves(data)
        until_us = inf
        for steps, value in islice(remaining_leaves, LEAVES):
            if (kind := _kind(value)) is None or not _is_storable(steps):
                continue
            field = self.fields.get((event_type, steps, kind))
            # An event of any time could still add a value, or raise `dropped`.
            if field is None or len(field.samples) < KEPT_VALUES or field.dropped < self.low:
                return -inf
            until_us = min(until_us, field.samples[-1].time_us)
        return until_us if self.overflow >= self.low or next(remaining_leaves, None) is None else -inf

    def remove_before(self, first: int) -> bool:
        """Forget the versions below `first`. Return False if the index must be built again.

        That is the case if a kept value is removed while the event of a dropped one remains. It happens only if the
        times of the events are out of order.
        """
        if first == self.first:
            return True
        if not self.first < first <= self.high:
            return False
        self.first = first
        self.low = max(first, self.low)
        for key, field in [*self.fields.items()]:
            remaining = [each for each in field.samples if each.version >= first]
            if len(remaining) < len(field.samples) and field.dropped >= first:
                return False
            field.samples = remaining
            if not remaining:
                del self.fields[key]
        return True

    def samples(self) -> Iterator[tuple[FieldKey, list[Sample]]]:
        """Yield the kept values, beginning with the field that was sent last. A field may occur once for each kind."""
        for (event_type, steps, _), field in sorted(
            self.fields.items(), key=lambda each: (-each[1].samples[0].time_us, each[0])
        ):
            yield (event_type, steps), field.samples


class Indexed(NamedTuple):
    """A stream's indexed `fields`, and whether they cover all its stored events.

    `cost` says how much had to be read to update them: one for each event, and one for each KiB that was decoded.
    """

    fields: FieldIndex
    cost: int
    is_complete: bool


def flagged_leaves(data: Any) -> Iterator[tuple[FieldPath, Any, Flag | None]]:
    """Yield the path, the value and the bad flag of each field in `data`.

    A flag in place of a reading does not name its field. So it comes as a null with a path from `paths_of_absence`.
    """
    flagged = [*_flagged_objects(data, ())]
    for steps, beside in flagged:
        for key in (_GATEWAY_VALUE, _ANY_FIELD):
            if flag := flag_instead_of(key, beside):
                yield (*steps, _ABSENCE, key), None, flag
    for steps, value in leaves(data):
        yield steps, value, flag_of(data, steps) if flagged else None


def paths_of_absence(steps: FieldPath) -> list[FieldPath]:
    """Return the paths under which `flagged_leaves` yields the flags that stand in place of a field."""
    return [
        (*parents, _ABSENCE, _GATEWAY_VALUE if key in GATEWAY_VALUES else _ANY_FIELD)
        for parents, key in places(steps)
    ]


def _flagged_objects(data: Any, steps: FieldPath) -> Iterator[tuple[FieldPath, dict[Any, Any]]]:
    if isinstance(data, dict) and has_bad_flag(data):
        yield steps, data
    children = data.items() if isinstance(data, dict) else enumerate(data) if isinstance(data, list) else ()
    for key, each in islice(children, LEAVES):
        if isinstance(each, (dict, list)) and len(steps) < _DEPTH:
            yield from _flagged_objects(each, (*steps, str(key)))


def is_blank(value: Any) -> bool:
    """Whether a sensor says with this value that it has no reading, of whatever kind its readings are."""
    if isinstance(value, str):
        return value in {"unavailable", "nan", "NaN"}
    return value is None or (isinstance(value, float) and not isfinite(value))


def _kind(value: Any) -> str | None:
    if isinstance(value, bool):
        return "boolean"
    if number_in(value) is not None:
        return "number"
    return "blank" if is_blank(value) else "text" if state_in(value) else None


def _is_storable(steps: FieldPath) -> bool:
    """Whether a path is short enough to keep. A series cannot name a longer one."""
    return sum(map(len, steps)) <= _PATH_CHARACTERS


def outlines(joined: bytes) -> list[bytes]:
    """Return an outline of each of the JSON texts that NUL separates in `joined`: a text with the same `shape_of`.

    Readings mostly differ only in their digits, and comparing the rest is several times quicker than decoding them.
    """
    masked = joined.translate(_SAME_DIGITS).split(b"\0")
    # For example, {"t2":20.5} is masked as {"t1":11.1}, and its outline is {"t2":11.1}. Where digits must be put back,
    # `kept` has a template for the masked text, and a function that takes the template's parts from the original.
    kept = {}
    for each in {*masked}:
        if _DIGITS_MATTER.search(each):
            kept[each] = b"%b", itemgetter(slice(None))
        elif keys := [slice(*key.span()) for key in _KEY_WITH_DIGIT.finditer(each)]:
            kept[each] = _KEY_WITH_DIGIT.sub(b"%b", each.replace(b"%", b"%%")), itemgetter(*keys)
    if not kept:
        return masked
    return [
        how[0] % how[1](text) if (how := kept.get(each)) else each
        for each, text in zip(masked, joined.split(b"\0"), strict=True)
    ]


def shape_of(data: Any, depth: int = _DEPTH) -> Hashable:
    """Return a key that is equal for data with the same fields and the same kinds of values."""
    if type(data) is float and isfinite(data):
        return "number"
    if depth and isinstance(data, dict):
        return (*map(str, data),), *[shape_of(each, depth - 1) for each in data.values()]
    if depth and isinstance(data, list):
        # One item beyond `LEAVES` is enough to show that the event exceeds that limit.
        return None, *[shape_of(each, depth - 1) for each in data[: LEAVES + 1]]
    return "number" if type(data) is int and data.bit_length() <= 64 else _kind(data)
