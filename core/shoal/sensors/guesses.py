"""Finds out what a field is from its name, with the table of well-known names.

`guess` takes three steps:

1. It chooses the name to look up. That is usually the field's path. A field that is just called `value` goes by its
   event type, or else by the end of its stream's id.
2. `_by_name` looks for the whole name in the table, and then for its parts. For example, `temperature_c` is a
   temperature in °C, `power_l1` is one channel of power, and `boiler_temperature` is judged by its last word.
3. The stream's publisher and its other fields may add a unit, or show that the field is a *diagnostic*, which is about
   the sensor itself.

A field's *rank* orders it for display, lowest first. From `table.DIAGNOSTIC` on, it also marks a diagnostic.
"""

# A `Known` is a row of the table: a rank, and perhaps a label and a unit. Without a label, the name itself is shown.
# Well-known quantities rank first. Then come MEASUREMENT (unknown, but with a unit), NUMBER (any other number), SWITCH,
# OTHER, MINOR, DIAGNOSTIC, OTHER_DIAGNOSTIC and ENVELOPE. Adding a little to a rank, as for `power_l1`, puts a field
# just behind the one with the plain name.

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from shoal.model.series.series import field_path
from shoal.sensors import well_known as table
from shoal.sensors.latest.fields import LatestField
from shoal.sensors.lorawan import sensors_own_path
from shoal.sensors.topics import Topic, last_name, readable
from shoal.sensors.well_known import Known

BARE: Final = "value"
"""The field in which a payload is stored that is no JSON object."""
# Signal K, a format for the instruments of boats, has the first reading of a message that is not split at this path.
_SIGNAL_K: Final = "updates.0.values.0.value"
UNNAMED: Final = frozenset({BARE, _SIGNAL_K})
"""Only the stream's id can say what these fields measure."""

_WORD_BREAK: Final = re.compile(r"(?<=[a-z]{2})(?=[A-Z][a-z])")
_CHANNEL: Final = re.compile(r"(?:_l?\d+|(?<=[a-z])\d+|_[abc]|_left|_right|_center)\Z")
"""The end of a name that tells channels or phases apart, as in `power_l1`, `temperature2` or `state_left`."""
_SHELLY_OUTPUT: Final = re.compile(r"(?:switch|cover|light):\d+")
_SHELLY_METER: Final = re.compile(r"(?:switch|cover|light|pm1|em1):\d+")
_LISTED_ITEMS: Final = 4
"""Later items of an array rank low, so that a long array cannot displace other fields."""


class Guess(NamedTuple):
    """What a field's name says. `is_exact` means that the table has the whole name, and `key` is that name."""

    known: Known
    label: str
    key: str
    is_exact: bool


class Surroundings(NamedTuple):
    """A stream's id, what the id says, and the latest values of all its fields."""

    stream_id: str
    topic: Topic
    values: Mapping[str, float | bool | str]


def guess(field: LatestField, stream: Surroundings) -> Guess:
    """Return what the name of a field says, given the stream that it is in."""
    # A 0 or 1 may be a number or a state, so the name of a "binary" field is looked up as both.
    kind = "binary" if field.kind == "number" and field.value in {0, 1} else field.kind
    steps = tuple(field_path(field.field, "field"))
    # None means that the field belongs to the envelope around the sensor's own data.
    if (own_steps := sensors_own_path(steps, stream.values)) is None:
        guessed = _by_name(steps, kind)
        return guessed._replace(known=guessed.known._replace(rank=table.ENVELOPE))
    if field.field == _SIGNAL_K:
        guessed = _by_dotted_end(stream.stream_id, kind)
    elif field.field != BARE:
        guessed = _by_name(own_steps, kind)
    elif (guessed := _by_name((field.type,), kind)).known.rank >= table.NUMBER:
        # The event type names no well-known quantity, so try the end of the stream's id.
        guessed = _by_name((last_name(stream.stream_id) or BARE,), kind)
        # An id that is no MQTT topic counts only if the table has its whole name. Otherwise the field stays `value`.
        if "/" not in stream.stream_id and not guessed.is_exact:
            guessed = _by_name(steps, kind)
        # Once its messages are split, Signal K has each reading in `value`, and its dotted name in the stream's id.
        elif (by_end := _by_dotted_end(stream.stream_id, kind)).is_exact:
            guessed = by_end
    # Shelly names the component either in the topic or in the message.
    components = (stream.topic.part, *steps[:-1])
    known = guessed.known._replace(unit=guessed.known.unit or _unit(guessed.key, field, stream, components))
    if (
        known.unit == "ppm"
        and not guessed.key.endswith("ppm")
        and float(field.value) <= table.CO2_PERCENT_UP_TO
    ):
        known = known._replace(unit=None)
    if _is_diagnostic(guessed, field, stream, components):
        # The offset puts the field behind the well-known diagnostics, which are the battery and the radio link.
        known = known._replace(rank=max(known.rank, table.DIAGNOSTIC + 20))
    elif guessed.key == "gas" and field.kind == "number" and stream.topic.publisher == "zigbee2mqtt":
        # This is a gas meter's counter. By its name alone, a reading of 0 or 1 would pass for a gas detector's state.
        known = table.CLASSES_OF_NUMBERS["gas"]
    elif guessed.key == "leak" and "leaknow" in stream.values:
        # Neptune's water meter counts the days with a leak in this field.
        known = Known(table.NUMBER)
    return guessed._replace(known=known)


def _by_dotted_end(stream_id: str, kind: str) -> Guess:
    return _by_name((last_name(stream_id).rpartition(".")[2] or BARE,), kind)


def hazard_named(name: str) -> table.Hazard | None:
    """Return what a state with this name, label or quantity detects, if that is a hazard."""
    return _by_name((name,), "boolean").known.hazard


def _unit(key: str, field: LatestField, stream: Surroundings, components: tuple[str, ...]) -> str | None:
    if field.kind != "number":
        return None
    # Tasmota sends a unit in a separate field, `name`, which applies to the fields in `keys`.
    for name, (keys, units) in table.TASMOTA_UNITS.items():
        if key in keys and name in stream.values:
            return units.get(str(stream.values[name]))
    publisher = "shelly2" if any(map(_SHELLY_METER.fullmatch, components)) else stream.topic.publisher
    return table.UNITS_OF_PUBLISHERS.get(publisher, {}).get(key)


def _is_diagnostic(
    found: Guess, field: LatestField, stream: Surroundings, components: tuple[str, ...]
) -> bool:
    """Whether the circumstances make a diagnostic of a field that is none by its name."""
    if found.known.rank >= table.DIAGNOSTIC:
        return False
    if str(field.value).lower() in {"online", "offline"}:
        return True
    # The message reports on the device itself. Only the states of its relays are no diagnostics.
    if stream.topic.is_diagnostic or {"UptimeSec", "LoadAvg"} <= stream.values.keys():
        return not re.fullmatch(r"POWER\d*", field.field)
    if found.key == "voltage":  # that of the battery, unless the device is a meter
        names = stream.values.keys()
        return bool(names & {"battery", "battery_low"}) and not names & {"power", "current"}
    # A Shelly's output also reports its own temperature, and what has switched it last.
    return found.key in {"tc", "tf", "source"} and any(map(_SHELLY_OUTPUT.fullmatch, components))


@lru_cache(maxsize=2_048)
def _by_name(steps: tuple[str, ...], kind: str) -> Guess:
    names = [*steps]
    items: list[str] = []
    # Indexes and `value` at the end say nothing about the quantity, so `power.0.value` is looked up as `power`.
    while len(names) > 1 and (names[-1].isdecimal() or names[-1] == BARE):
        items.insert(0, names.pop())
    items = [each for each in items if each != BARE]
    *parents, key = map(_key, names)
    known = _exact(key, names[-2] if parents else "", kind)
    is_exact = known is not None
    known = known or _similar(key, kind)
    # All fields within an object such as `wifi` are diagnostics. `rstrip` drops the number of `devicepower:0`.
    if known.rank < table.DIAGNOSTIC and any(
        each.rstrip("_0") in table.DIAGNOSTIC_OBJECTS for each in parents
    ):
        known = known._replace(rank=table.OTHER_DIAGNOSTIC)
    # `items` now has only array indexes. One with several digits counts as too high without being converted.
    if any(len(each) > 1 or int(each) >= _LISTED_ITEMS for each in items):
        known = known._replace(rank=max(known.rank, table.MINOR))
    # An unknown name, such as `x` or `total`, means little without the key of its object. `params` is no help, because
    # it merely wraps Shelly's messages.
    label_names = names[-1:] if is_exact else [each for each in names if each != "params"][-2:] or names
    label = known.label or readable(" ".join(map(_words, label_names))).strip() or "Value"
    return Guess(known, " ".join((label, *items)), key, is_exact)


def _exact(key: str, parent: str, kind: str) -> Known | None:
    if kind in {"number", "binary"}:
        if parent == "ENERGY" and key in table.TASMOTA_ENERGY:
            return table.TASMOTA_ENERGY[key]
        if known := table.NUMBERS.get(f"{_key(parent)}.{key}") or table.NUMBERS.get(key):
            return known
    # A number other than 0 and 1 is no state, except that rtl_433 may send `battery_ok` as a level from 0 to 1.
    if (kind != "number" or key == "battery_ok") and key in table.STATES:
        return table.STATES[key]
    return Known(table.OTHER_DIAGNOSTIC) if key in table.DIAGNOSTICS else None


def _similar(key: str, kind: str) -> Known:
    """Judge a name by its parts: a unit at its end, the number of a channel, or its last word."""
    is_number = kind in {"number", "binary"}
    stem, unit = _without_unit(key) if is_number else (key, None)
    if unit and (known := _exact(stem, "", kind)):
        # A battery's level has the label "Battery", and its voltage must not.
        return known._replace(
            unit=unit, label=None if known is table.BATTERY and unit != "%" else known.label
        )
    stem = _CHANNEL.sub("", stem)
    if known := _exact(stem, "", kind):
        return known._replace(label=None, unit=unit or known.unit, rank=known.rank + 1)
    last = stem.rpartition("_")[2]
    # The last word counts only if it is a diagnostic, or a well-known quantity other than `current`. The result takes
    # over little but the rank: only energy stays a counter, and words such as "detected" are dropped, because a name
    # like `no_motion` reverses them.
    if (
        (known := _exact(last, "", kind))
        and not table.NUMBER <= known.rank < table.DIAGNOSTIC
        and last != "current"
    ):
        return Known(known.rank + 5, unit=unit, counter=known.counter and last == "energy")
    return Known(table.MEASUREMENT if unit else table.NUMBER if is_number else table.OTHER, unit=unit)


def _without_unit(key: str) -> tuple[str, str | None]:
    for suffix, unit in table.SUFFIXES.items():
        if f"_{key}".endswith(f"_{suffix}"):
            return key.removesuffix(suffix).rstrip("_"), unit
    # A short ending is a unit only after the right quantity: `c` is °C in `temp_c`, but a phase in `power_c`.
    stem, _, letters = key.rpartition("_")
    quantity = _CHANNEL.sub("", stem).rpartition("_")[2]
    short = table.SHORT_SUFFIXES.get(f"{quantity}_{letters}")
    return (stem, short) if short else (key, None)


def _key(name: str) -> str:
    """Return a name as the table spells it: in lower case, with underscores between its words."""
    return "_".join(re.findall(r"[^\W_]+", _WORD_BREAK.sub("_", name).lower()))


def _words(name: str) -> str:
    first, *others = _WORD_BREAK.split(name)
    return " ".join((first.lower() if first.startswith("POWER") else first, *map(str.lower, others)))
