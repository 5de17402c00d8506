"""Finds a stream's fields that can be charted, and their latest values."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Container, Iterable, Sequence
from itertools import islice, pairwise
from typing import Any, Final, Literal, NamedTuple

import msgspec

from shoal.errors import InvalidRequest
from shoal.model.series.field_index import LEAVES, FieldIndex, FieldKey, Sample
from shoal.model.series.roll_ups import Reader, RollUp, path_of, plain_name
from shoal.model.series.series import FieldPath, field_name, field_path, is_index, leaves, number_in, state_in
from shoal.types import timestamp

ROLLED_UP_ROWS: Final = 8
"""How many of the newest rows of roll-ups with numbers are searched for fields."""
SEARCHED_ROWS: Final = 400
_DAY_US: Final = 86_400_000_000
_STATE_WORDS: Final = frozenset({"on", "off", "open", "closed", "online", "offline", "true", "false"})
_ID_OR_TIME: Final = re.compile(r"\d\d")

Incomplete = Literal["indexing", "too_many_fields", "damaged"]


class StreamSearch(NamedTuple):
    """Conditions on stream ids, all of which must hold.

    The id must contain all `words` in any case, unless it is one of `or_ids` or matches one of `or_patterns`.
    """

    stream_id: str | None = None
    pattern: str | None = None
    prefix: str | None = None
    exclude_prefix: str | None = None
    after: str | None = None
    words: Sequence[str] = ()
    or_ids: Sequence[str] = ()
    or_patterns: Sequence[str] = ()


class LatestField(msgspec.Struct, frozen=True):
    """The latest value of a field in the events of one type, and the time of that value (see `ShownField`)."""

    field: str
    type: str
    kind: Literal["number", "boolean", "text"]
    value: float | bool | str
    epoch_us: int
    interval_us: int | None
    regular: bool


class LatestStream(msgspec.Struct, frozen=True):
    """A stream with its latest values, before they are described (see `ShownStream`)."""

    stream_id: str
    version: int
    time: str
    epoch_us: int
    first_epoch_us: int
    fields: list[LatestField]
    sampled: bool = False
    lost: int | msgspec.UnsetType = msgspec.UNSET
    incomplete: Incomplete | msgspec.UnsetType = msgspec.UNSET


def unreadable_stream(stream_id: str, version: int) -> LatestStream:
    """Return a stream whose newest events are damaged, so that neither values nor times are known."""
    return LatestStream(stream_id, version, timestamp(0), 0, 0, [], incomplete="damaged")


def latest_fields(
    recent: Iterable[tuple[str, Sample]], index: FieldIndex, needed: Container[str] = ()
) -> list[LatestField]:
    """Return the latest values of the data fields that hold a number or a state.

    `recent` has the type and data of the stream's newest events, newest first. `index` adds the values of other events.
    The fields in `needed` are returned even if they look like ids, times or constant labels.
    """
    values: dict[FieldKey, dict[int, Sample]] = defaultdict(dict)
    oldest = (0, 0)
    for event_type, (time_us, position, version, own_us, data) in recent:
        oldest = time_us, position
        for steps, value in islice(leaves(data), LEAVES):
            values[event_type, steps][position] = Sample(time_us, position, version, own_us, value)
    for key, samples in index.samples():
        values[key].update((each.position, each) for each in samples)
    found = []
    # Put fields that are inside arrays last, so that a long array cannot displace other fields in a list.
    for key in sorted(values, key=lambda key: any(map(is_index, key[1]))):
        samples = sorted(values[key].values(), reverse=True)
        # Look at older values only if the newer ones give no result. Otherwise a field that once held a number
        # could never become a state.
        counts = {sum(each[:2] >= oldest for each in samples) or 1, len(samples)}
        if field := next(filter(None, (_described(*key, samples[:n], needed) for n in sorted(counts))), None):
            found.append(field)
    return found


def rolled_up_fields(
    rows: Iterable[RollUp], known: Iterable[LatestField], needed: Container[str]
) -> list[LatestField]:
    """Return the latest values of the fields that only a stream's roll-ups still have. `rows` begin with the newest."""
    seen, found, with_numbers = {each.field for each in known}, [], 0
    for reader in map(Reader, islice(rows, SEARCHED_ROWS)):
        keys = [key for key in reader.column_keys() if key.name.startswith("/") and not key.opening]
        # A boolean is kept both as a state and as a number, and only the state shows its kind.
        for key in sorted(keys, key=lambda key: not key.states):
            if key.event_type is None or plain_name(key.name) in seen:
                continue
            timing = reader.timing(key)
            lows, highs, _, lasts, *_ = reader.values(key, timing.starts_us)
            values = [*reversed(lasts), *lows, *highs]
            if key.states and key._replace(states=False) in reader:
                values = [{"true": True, "false": False}.get(each, each) for each in values]
            time_us = timing.last_times_us[-1]
            samples = [Sample(time_us, 0, 0, time_us, each) for each in values]
            if field := _described(key.event_type, path_of(key.name), samples, needed):
                found.append(field)
                seen.add(field.field)
        with_numbers += any(not key.states for key in keys)
        if with_numbers == ROLLED_UP_ROWS:
            break
    return found


def _described(
    event_type: str, steps: FieldPath, samples: list[Sample], needed: Container[str]
) -> LatestField | None:
    """Describe an event field from its values, newest first. Return None if it is not worth charting."""
    values = [(each.time_us, each.value) for each in samples]
    name = field_name(steps)
    try:
        field_path(name, "field")
    except InvalidRequest:  # skip a field whose name cannot be used in a time series query
        return None
    kind: Literal["number", "boolean", "text"]
    kept: list[tuple[int, Any]]
    numbers = [(at, number_in(value)) for at, value in values if not isinstance(value, bool)]
    if kept := [(at, number) for at, number in numbers if number is not None]:
        kind = "number"
        time_us, number = kept[0]
        if name not in needed and any(
            _is_own_time(each.own_us, number) for each in samples if each.time_us == time_us
        ):
            return None
    elif kept := [(at, value) for at, value in values if isinstance(value, bool)]:
        kind = "boolean"
    else:
        kind, kept = "text", [(at, value) for at, value in values if state_in(value)]
        if not (kept and name in needed) and not _are_states([value for _, value in kept]):
            return None
    # Ignore gaps under 1 ms when estimating how often the field is reported. Such close events came in one batch.
    distances = [later - earlier for (later, _), (earlier, _) in pairwise(kept) if later - earlier >= 1_000]
    interval_us = sorted(distances)[(len(distances) - 1) // 2] if distances else None
    steady = sum(abs(each - interval_us) <= interval_us / 2 for each in distances) if interval_us else 0
    # If a boolean or text field never has the same value twice in a row, assume that it is sent only when it changes.
    # Such a field has no regular reporting interval.
    repeats = kind == "number" or any(one == other for (_, one), (_, other) in pairwise(kept))
    regular = repeats and steady >= max(2, len(distances) * 3 / 4)
    return LatestField(name, event_type, kind, kept[0][1], kept[0][0], interval_us, regular)


def _is_own_time(clock_us: int, number: float) -> bool:
    """Whether `number` looks like a Unix timestamp within a day of the event's time `clock_us`.

    The unit may be seconds, milliseconds, microseconds or nanoseconds.
    """
    return number > 1e9 and any(abs(number * unit_us - clock_us) < _DAY_US for unit_us in (1e6, 1e3, 1, 1e-3))


def _are_states(values: list[str]) -> bool:
    """Whether the strings look like states (such as "on" and "off"), and not like ids, times, messages or units."""
    if not values or any(map(_ID_OR_TIME.search, values)):
        return False
    distinct = len(set(values))
    return values[0].lower() in _STATE_WORDS or 1 < distinct <= max(3, len(values) // 2)
