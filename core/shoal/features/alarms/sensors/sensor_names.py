"""Finds the fields by which a message names its sensor, and whether several share a stream. This module does no I/O."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from itertools import groupby, islice
from typing import Any, Final, NamedTuple

from shoal.features.alarms.rules import TEXT_CHARACTERS
from shoal.model.series.series import FieldPath, is_index
from shoal.sensors.latest.field_index import LEAVES

Names = dict[FieldPath, str]
"""The names in one event, by their paths. A `*` stands for the place of the watched item in its list."""

ID: Final = "id"
"""The field that tells apart the radios on one topic, and the records of a business."""
_SENSOR: Final = re.compile(r"(?:tag|node|device|sensor|host)_?(?:id|name)?", re.IGNORECASE)
_ABOUT_SENSOR: Final = re.compile(
    r"tags?|node|device|sensor|source|header|labels|meta(?:data)?", re.IGNORECASE
)
"""The objects in which an `id` or a `name` is the sensor's. In any other, such as `customer`, it is not."""
_MOST_NAMES: Final = 16
_NESTED: Final = (dict, list)
_LONGEST_TURN: Final = 8
"""A `name` that usually lasts for more readings is that of a job or a recipe."""
_FEW_NAMES: Final = 8
"""Fewer names than this do not show that each event has its own."""
_REPEATED_ONE_IN: Final = 16
"""The ids of messages are repeated more rarely than this, when a sender retries."""


class Evidence(NamedTuple):
    """The names in a stream's consecutive readings by their paths, and what else is known about those readings.

    `is_measured` says that the watched field is a well-known one of sensors, such as a temperature or a door.
    """

    columns: Mapping[FieldPath, Sequence[str]]
    is_measured: bool
    is_state: bool
    is_hazard: bool
    is_radio: bool
    is_from_topic: bool


def names_in(data: Any, watched: FieldPath) -> Names:
    """Return the fields that may name the sensor of the field `watched`: those outside lists, or in its own item."""
    names: Names = {}
    _collect(names, data, (), watched)
    return names


def _collect(names: Names, data: Any, steps: FieldPath, rest: FieldPath | None) -> None:
    """`rest` leads from `data` to the watched field, or is None if `data` lies elsewhere."""
    onward = rest[0] if rest else None
    if type(data) is list and rest and is_index(rest[0]) and int(rest[0]) < len(data):
        _collect(names, data[int(rest[0])], (*steps, "*"), rest[1:])
    elif type(data) is dict and len(names) < _MOST_NAMES:
        # An alarm sees every reading, and a sender's keys rarely change, so they are judged together.
        keys = (*islice(data, LEAVES),)
        for key in _name_keys(steps[-1] if steps else "", keys, is_beside=rest is not None):
            if key != onward and type(data[key]) in {str, int}:
                names[(*steps, key)] = str(data[key])[:TEXT_CHARACTERS]
        for key, value in data.items():
            if type(value) in _NESTED:
                _collect(names, value, (*steps, str(key)), rest[1:] if rest and key == onward else None)


@lru_cache(maxsize=128)
def _name_keys(parent: str, keys: tuple[object, ...], *, is_beside: bool) -> list[str]:
    return [key for key in keys if isinstance(key, str) and _is_name(parent, key, is_beside=is_beside)]


def _is_name(parent: str, key: str, *, is_beside: bool) -> bool:
    if key.lower() in {ID, "name"}:
        return is_beside or _ABOUT_SENSOR.fullmatch(parent) is not None
    # Signal K names each item of its list by a `path`.
    return (parent, key) == ("*", "path") or _SENSOR.fullmatch(key) is not None


def take_turns(path: FieldPath, names: Sequence[str]) -> list[str]:
    """Return the names that keep returning in the consecutive readings `names`, if most turns are theirs."""
    if len({*names}) in {1, len(names)}:
        return []
    # A turn is a run of equal names, so A A B A has two turns of A and one of B.
    turns = [(name, len([*run])) for name, run in groupby(names)]
    if _is_recipe(path, turns):
        return []
    # An order's id may return a few times, and a radio has its id until its battery is changed. Only a sensor that is
    # in use appears both early and late.
    early = Counter(name for name, _ in turns[: len(turns) // 2])
    late = Counter(name for name, _ in turns[len(turns) // 2 :])
    returning = sorted(early.keys() & late.keys())
    are_most = 2 * sum(early[name] + late[name] for name in returning) >= len(turns)
    return returning if are_most and len(returning) > 1 else []


def _is_recipe(path: FieldPath, turns: Sequence[tuple[str, int]]) -> bool:
    return path[-1].lower() == "name" and 3 * sum(size <= _LONGEST_TURN for _, size in turns) < len(turns)


def parting_paths(evidence: Evidence, former: Collection[FieldPath]) -> tuple[FieldPath, ...]:
    """Return the fields whose names stand for different sensors. The `former` ones stay until that is disproved."""
    paths = {*former, *evidence.columns}
    return (*sorted(each for each in paths if _parts_sensors(each, evidence, did_so=each in former)),)


def _parts_sensors(path: FieldPath, evidence: Evidence, *, did_so: bool) -> bool:
    names = evidence.columns.get(path, ())
    count = len({*names})
    if count < 2:
        return did_so
    # Only a part of the first and the last turn may have been read, so they count only if they are long.
    turns = [(name, len([*run])) for name, run in groupby(names)]
    whole = [each for at, each in enumerate(turns) if 0 < at < len(turns) - 1 or each[1] > _LONGEST_TURN]
    if _is_recipe(path, whole) and not evidence.is_hazard:
        return did_so and len(whole) == 1
    ids = evidence.columns.get((ID,), ())
    are_records = len({*ids}) == len(ids) > 1 and not evidence.is_measured
    if path[-1].lower() not in {ID, "name"}:
        return not are_records or evidence.is_from_topic
    # A few names may be those of sensors or of the first orders. A dry detector must not speak for a wet one meanwhile,
    # and doors report too rarely to take turns.
    has_returned = len(turns) > count and (evidence.is_state or evidence.is_from_topic)
    if evidence.is_radio or (count < _FEW_NAMES and (did_so or evidence.is_hazard or has_returned)):
        return True
    # An order may have several events, but it has no temperature. So there, any repeats are those of sensors.
    if evidence.is_measured:
        return _REPEATED_ONE_IN * (len(names) - count) >= len(names)
    return not are_records and bool(take_turns(path, names))
