"""Finds the values in events that a series could chart, and chooses the fields for which a roll-up has room.

A *row* holds the roll-ups of one stream for some time, with a *column* for each field. The event
`{"celsius": 21.5, "door": "open", "humidity": null}` has a *number*, a *state* and a *blank*.
"""

# A column's name is normally a JSON pointer, such as `/air/celsius`. A series may also ask for the *dotted path*
# `air.celsius`, which means either that nested field or a single key with a dot. If an event has such a key, the dotted
# path gets a column of its own, which collects both meanings.

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final, NamedTuple

from shoal.model.encoding.values import escape_key
from shoal.model.series.flags import has_bad_flag
from shoal.model.series.roll_ups import plain_name, pointer
from shoal.model.series.roll_ups_codec import Key
from shoal.model.series.series import (
    ABSENT,
    FIELD_BYTES,
    INDEX_STEPS,
    DottedPath,
    is_index,
    number_in,
    state_in,
    value_at,
)

NUMBER_FIELDS: Final = 128
STATE_FIELDS: Final = 64
"""The limits of one row. States have their own, so that ids and times in text cannot displace numbers."""
TYPES_PER_FIELD: Final = 2
"""A row has room for this many times as many pairs of event type and field as it has for fields."""
ARRAY_ITEMS: Final = 64
"""Only the beginning of a longer array is read."""
# A series names its field in at most `FIELD_BYTES`. As a pointer, that gains a slash, and escapes may double it.
_LONGEST_NAME: Final = 2 * FIELD_BYTES + 1
"""No series can name a longer pointer. Each field below it would hold a copy of it in memory."""


class Reading(NamedTuple):
    """The numbers, states and blanks of one event, keyed by the names of their columns."""

    clock_us: int
    position: int
    event_type: str
    numbers: dict[str, float]
    states: dict[str, str]
    blanks: list[str]
    flagged: list[str]
    """The names of the objects that may have a bad flag."""

    def values(self, *, states: bool) -> dict[str, Any]:
        """Return the states or the numbers."""
        return self.states if states else self.numbers

    def add(self, name: str, value: Any) -> None:
        """Note `value` as a number or a blank, and as a state, as far as it is one."""
        # A blank ends the validity of the field's last number. A word does that too, so it can be a blank and a state.
        if (number := number_in(value)) is not None:
            self.numbers[name] = number
        elif value is not ABSENT and not isinstance(value, dict | list):
            self.blanks.append(name)
        if (state := state_in(value)) is not None:
            self.states[name] = state


def dotted_keys(data: Any) -> list[str]:
    """Return the keys of `data` that a dotted path can also mean."""
    keys = data if isinstance(data, dict) else ()
    return [key for key in keys if isinstance(key, str) and "." in key and not key.startswith("/")]


def nested_name(dotted: str) -> str:
    """Return the name of the column that a dotted path means if no event has it as a single key."""
    return pointer(tuple(dotted.split(".")))


def fill(reading: Reading, data: Any, dotted: Iterable[str], left_out: set[str]) -> None:
    """Add the values of `data` to `reading`, also those at the `dotted` paths. Add unread items to `left_out`."""
    if isinstance(data, dict | list):
        _walk(reading, data, "", left_out)
    for name in dotted:
        reading.add(name, value_at(data, DottedPath(name.split(".")), ABSENT))


def _walk(reading: Reading, parent: dict[Any, Any] | list[Any], prefix: str, left_out: set[str]) -> None:
    if isinstance(parent, dict):
        if has_bad_flag(parent):
            reading.flagged.append(prefix)
        children = [(escape_key(key), value) for key, value in parent.items() if isinstance(key, str)]
    else:
        children = [(str(index), value) for index, value in enumerate(parent[:ARRAY_ITEMS])]
        if len(parent) > ARRAY_ITEMS:
            left_out.add(f"{plain_name(f'{prefix}/{ARRAY_ITEMS}')} and the following items")
    for step, value in children:
        name = f"{prefix}/{step}"
        if len(name) > _LONGEST_NAME:
            continue
        if isinstance(value, dict | list):
            # An object such as `{"$sum": 5}` counts as its number.
            reading.add(name, value_at(value, ()))
            _walk(reading, value, name, left_out)
        else:
            reading.add(name, value)


def describe(key: Key) -> str:
    """Name a column in a report."""
    notes = ["as a state"] * key.states + [f"of the type {key.event_type}"] * (key.event_type is not None)
    return plain_name(key.name) + (f" ({', '.join(notes)})" if notes else "")


def admit(kept: Collection[Key], readings: Sequence[Reading], left_out: set[str]) -> set[Key]:
    """Return a row's columns: the `kept` ones, and those of `readings` that fit. Name the others in `left_out`.

    A column is never displaced, because its earlier events are gone.
    """
    admitted = set(kept)
    for states, limit in ((False, NUMBER_FIELDS), (True, STATE_FIELDS)):
        # A field first needs a column for all event types (type None). Only then can it get one for each type.
        typed = Counter((each.event_type, name) for each in readings for name in each.values(states=states))
        overall: Counter[Key] = Counter()
        for (_, name), count in typed.items():
            overall[Key(states, None, name)] += count
        # An `opening` column only repeats some readings of another column, so it does not count against the limits.
        counted = [key for key in kept if key.states == states and not key.opening]
        _choose(admitted, overall, limit, sum(key.event_type is None for key in counted), left_out)
        pairs = {
            Key(states, *pair): count
            for pair, count in typed.items()
            if Key(states, None, pair[1]) in admitted
        }
        _choose(
            admitted,
            pairs,
            TYPES_PER_FIELD * limit,
            sum(key.event_type is not None for key in counted),
            left_out,
        )
    return admitted


def _choose(admitted: set[Key], counts: dict[Key, int], limit: int, taken: int, left_out: set[str]) -> None:
    """Admit the most frequent fields first, and the items of arrays last.

    The last quarter of the room is not for items of arrays, nor for a field that only one event has, which may be
    an id. It stays free for readings that first appear in a later removal.
    """
    ranks = {}
    for key, count in counts.items():
        if key in admitted:
            continue
        steps = key.name.split("/" if key.name.startswith("/") else ".")
        indexes = [int(step) for step in steps if is_index(step)]
        # No series can name such a field, so its roll-up would only take room.
        if len(indexes) <= INDEX_STEPS and len(plain_name(key.name).encode()) <= FIELD_BYTES:
            # The lowest rank is admitted first. Its first item is -1 for a field that is in no array.
            ranks[key] = (max(indexes, default=-1), -count, len(steps))
    for key in sorted(ranks, key=ranks.__getitem__):
        is_doubtful = ranks[key][0] >= 0 or counts[key] == 1
        if taken < (limit * 3 // 4 if is_doubtful else limit):
            admitted.add(key)
            taken += 1
        else:
            left_out.add(describe(key))
