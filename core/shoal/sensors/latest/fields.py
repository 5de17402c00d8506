"""Finds a stream's fields that can be charted, and their latest values.

`latest_fields` gathers the *samples* of each field, newest first. The *recent* ones are from the stream's newest
events, and the field index adds a few older ones. `_described` then judges each field in these steps:

1. It chooses the field's kind: number, boolean or text. Ids, times and constant labels are left out, unless the caller
   needs them.
2. It takes the *usable* samples, which are those of that kind that have not failed. The newest is the latest value,
   so a sensor that sends
   21.5 and then "error" or -127 still shows 21.5, with `unusable_since_us`.
3. It decides whether the field is *resting*: silent because nothing changes, like the power of a plug that is off.
4. It finds the field's *pace*: the usual time between its readings, and whether they keep to it. A *radio* is a sender
   whose packets are repeated or lost, and its pace allows for that.

`rolled_up_fields` does the same for the fields whose events retention has removed.
"""

# A `Sample` has two times. `own_us` is the event's time, and `time_us` is the same but never later than the event's
# arrival. Samples are tuples that sort by `time_us` and then by position. The field index keeps only a field's newest
# `KEPT_VALUES` values of each kind.
#
# `DEVICE_REPORTS` are shoal's own events about a microcontroller, such as `device.booted`. They are not readings, and
# do not prove that its sensor works, so they count neither for the fields nor for the pace.

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from itertools import groupby, islice, pairwise
from typing import Annotated, Any, Final, Literal, NamedTuple

import msgspec

from shoal.errors import InvalidRequest
from shoal.model.encoding.names import DEVICE_REPORTS
from shoal.model.series.judgement import FieldRules, Verdict, judge
from shoal.model.series.roll_ups import Reader, RollUp, path_of, plain_name
from shoal.model.series.runs import NEAR_ZERO
from shoal.model.series.series import FieldPath, field_name, field_path, is_index, number_in, state_in
from shoal.sensors.latest.field_index import (
    KEPT_VALUES,
    LEAVES,
    FieldIndex,
    FieldKey,
    Sample,
    flagged_leaves,
    is_blank,
    paths_of_absence,
)
from shoal.sensors.latest.pace import BURST_US, Times, field_pace, median_pace
from shoal.sensors.latest.radio import COPY_US, Radio, radio_of
from shoal.types import timestamp

RECENT_EVENTS: Final = 16
"""From how many of a stream's newest events its fields and their pace are judged."""
ROLLED_UP_ROWS: Final = 8
"""How many of the newest rows of roll-ups with numbers are searched for fields."""
# Rows that have only states do not count towards `ROLLED_UP_ROWS`, so this limits the search as a whole.
SEARCHED_ROWS: Final = 400
_DAY_US: Final = 86_400_000_000
_STATE_WORDS: Final = frozenset(
    {"on", "off", "open", "closed", "online", "offline", "wet", "dry", "true", "false"}
)
_FAULT: Final = re.compile(r"offline|unknown|none|err|fail|fault|timeout", re.IGNORECASE)
"""Words that a failing sensor may send in place of a number. They alone do not turn a numeric field into a state."""
_ID_OR_TIME: Final = re.compile(r"\d\d")

Incomplete = Literal["indexing", "too_many_fields", "damaged"]
Kind = Literal["number", "boolean", "text"]


class LatestField(msgspec.Struct, frozen=True):
    """The latest value of a field in the events of one type, and the time of that value (see `ShownField`)."""

    field: str
    type: str
    kind: Kind
    # NaN, which is null in JSON, says that all readings have failed.
    value: Annotated[float | bool | str, msgspec.Meta(extra_json_schema={"anyOf": [{"type": "null"}]})]
    epoch_us: int
    interval_us: int | None
    regular: bool
    resting: bool | msgspec.UnsetType = msgspec.UNSET
    unusable_since_us: int | msgspec.UnsetType = msgspec.UNSET
    lossy: bool | msgspec.UnsetType = msgspec.UNSET
    failed: bool | msgspec.UnsetType = msgspec.UNSET
    retained: bool | msgspec.UnsetType = msgspec.UNSET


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


class Wanted(NamedTuple):
    """How to read the fields of a stream.

    Those in `needed` count even if they look like ids, times or constant labels. `retained` has the positions of events
    that came from a broker's retained messages.
    """

    stream_id: str = ""
    needed: Container[str] = ()
    rules: Callable[[FieldPath], FieldRules] = lambda _: FieldRules()
    retained: Container[int] = ()

    def judge(self, key: FieldKey) -> Callable[[Sample], Verdict]:
        """Return the function that judges the samples of a field."""
        rules = self.rules(key[1])
        quantity = rules.quantity(self.stream_id, *key)
        return lambda sample: judge(number_in(sample.value), sample.flag, quantity, rules.sieve)


class _Sender(NamedTuple):
    """What all fields of a stream share. `heard_us` has the times of its newest events.

    `mean_us` is as in `latest_fields`. `repeats` says that a radio has sent some field unchanged.
    """

    heard_us: Times = ()
    mean_us: float = 0
    radio: Radio | None = None
    repeats: bool = False


def unreadable_stream(stream_id: str, version: int) -> LatestStream:
    """Return a stream whose newest events are damaged, so that neither values nor times are known."""
    return LatestStream(stream_id, version, timestamp(0), 0, 0, [], incomplete="damaged")


def latest_fields(
    recent: Iterable[tuple[str, Sample]],
    index: FieldIndex,
    wanted: Wanted,
    mean_us: float = 0,
    history_us: Times = (),
) -> list[LatestField]:
    """Return the latest values of the data fields that hold a number or a state.

    `recent` has the type and data of the stream's newest events, newest first. `index` adds the values of other events.
    `mean_us` is the mean interval of all the stream's events, if they cover more than a day. `history_us` has the times
    of more of the newest events, as many as `packets_to_judge` asks for.
    """
    values: dict[FieldKey, dict[int, Sample]] = defaultdict(dict)
    # This becomes the time and position of the oldest recent event. The samples from there on count as recent.
    oldest = (0, 0)
    times_us = []
    has_reports = False
    for event_type, (time_us, position, version, own_us, data, _) in recent:
        if event_type in DEVICE_REPORTS:
            has_reports = True
            continue
        oldest = time_us, position
        times_us.append(time_us)
        for steps, value, flag in islice(flagged_leaves(data), LEAVES):
            values[event_type, steps][position] = Sample(time_us, position, version, own_us, value, flag)
    if has_reports and len(times_us) < KEPT_VALUES:
        oldest = 0, 0  # The reports have displaced the recent readings, so those in the index stand in.
    for key, samples in index.samples():
        values[key].update((each.position, each) for each in samples)
    for (event_type, steps), by_position in values.items():
        for path in paths_of_absence(steps):
            by_position.update(values.get((event_type, path), ()))
    ordered = {key: sorted(each.values(), reverse=True) for key, each in values.items()}
    # This is None unless the times look like those of a radio.
    radio = radio_of(history_us or (*times_us,))
    sender = _Sender((*times_us,), mean_us, radio, radio is not None and any(map(_repeats, ordered.values())))
    fields = []
    # Put fields that are inside arrays last, so that a long array cannot displace other fields in a list.
    for key in sorted(values, key=lambda key: any(map(is_index, key[1]))):
        samples = ordered[key]
        # For a rare field that none of the newest events has, the latest sample counts as recent.
        recent_count = len([each for each in samples if each >= oldest]) or 1
        if field := _described(key, samples, wanted, recent_count, sender):
            fields.append(field)
    return fields


def rolled_up_fields(
    rows: Iterable[RollUp], known: Iterable[LatestField], wanted: Wanted
) -> list[LatestField]:
    """Return the latest values of the fields that only a stream's roll-ups still have. `rows` begin with the newest."""
    seen = {each.field for each in known}
    fields = []
    rows_with_numbers = 0
    for reader in map(Reader, islice(rows, SEARCHED_ROWS)):
        # A row has a column for each field, with a name such as `/ENERGY/Power`. Other columns repeat those readings,
        # and are skipped: a dotted name is another way to ask for a field, an `opening` column has only the readings at
        # the very start of an interval, and the event type None stands for all types together.
        keys = [key for key in reader.column_keys() if key.name.startswith("/") and not key.opening]
        # A boolean is kept both as a state and as a number, and only the state shows its kind.
        for key in sorted(keys, key=lambda key: not key.states):
            if key.event_type is None or plain_name(key.name) in seen:
                continue
            timing = reader.timing(key)
            lows, highs, _, lasts, *_ = reader.values(key, timing.starts_us)
            # The latest value comes first. The others only help to choose the kind, so all get the same time.
            values = [*reversed(lasts), *lows, *highs]
            if key.states and key._replace(states=False) in reader:
                values = [{"true": True, "false": False}.get(each, each) for each in values]
            time_us = timing.last_times_us[-1]
            samples = [Sample(time_us, 0, 0, time_us, each) for each in values]
            if field := _described(
                (key.event_type, path_of(key.name)), samples, wanted, len(samples), _Sender()
            ):
                fields.append(field)
                seen.add(field.field)
        rows_with_numbers += any(not key.states for key in keys)
        if rows_with_numbers == ROLLED_UP_ROWS:
            break
    return fields


def _described(
    key: FieldKey, samples: list[Sample], wanted: Wanted, recent: int, sender: _Sender
) -> LatestField | None:
    """Describe an event field from its values, newest first. Return None if it is not worth charting.

    The first `recent` values are from the stream's newest events.
    """
    event_type, steps = key
    name = field_name(steps)
    try:
        field_path(name, "field")
    except InvalidRequest:  # skip a field whose name cannot be used in a time series query
        return None
    kind = _kind_of(samples, recent, is_needed=name in wanted.needed)
    if kind is None or event_type in DEVICE_REPORTS:
        return None
    usable, values = zip(*_readings(kind, samples), strict=True)
    if kind == "number" and name not in wanted.needed and _is_own_time(usable[0].own_us, values[0]):
        return None
    # Failed readings still show the sensor's pace. If all have failed, the oldest stands in until a search finds more.
    judged = wanted.judge(key)
    sound = (each for each in zip(usable, values, strict=True) if not judged(each[0]).has_failed)
    latest, value = next(sound, (usable[-1], math.nan))
    has_failed = judged(samples[0]).has_failed
    times_us = (*[each.time_us for each in usable],)
    radio = sender.radio
    heard_us = sender.heard_us
    if radio and radio.sends_copies:
        usable, values = zip(*_readings(kind, _each_once(usable)), strict=True)
    if kind == "number":
        # Count how many of the newest values in a row are 0. A plug may send 0 twice as its load ends, but a third 0
        # shows that it also reports while it is idle, and so does not rest.
        zeros = next((at for at, value in enumerate(values) if value), len(values))
        resting = zeros <= 2 and _rests(values, times_us, heard_us, sender.mean_us)
        if zeros > 2:
            # An idle plug has another pace than under load, so only the times of the zeros count.
            times_us = tuple(each for each in times_us if each >= usable[zeros - 1].time_us)
    else:  # a state that is never repeated is sent only when it changes
        resting = all(one != other for one, other in pairwise(values))
    # The second argument is the time of the oldest recent sample.
    pace = field_pace(times_us, samples[recent - 1].time_us, heard_us)
    if radio:
        pace = radio.pace(
            times_us,
            pace,
            is_in_all=times_us == heard_us,
            repeats=_repeats(usable),
            others_repeat=sender.repeats,
        )
    # A state that is sent only when it changes has no steady pace, even if its changes happen to be evenly spaced.
    regular = pace.regular and (kind == "number" or not resting)
    return LatestField(
        name,
        event_type,
        kind,
        value,
        latest.time_us,
        pace.interval_us,
        regular=regular,
        lossy=(regular and pace.lossy) or msgspec.UNSET,
        # One or two values are too few to show that the sensor does not repeat itself.
        resting=(resting and len(values) > 2 and not has_failed) or msgspec.UNSET,
        unusable_since_us=_unusable_since_us(samples, latest)
        if has_failed or is_unusable(kind, samples[0].value)
        else msgspec.UNSET,
        failed=has_failed or msgspec.UNSET,
        retained=latest.position in wanted.retained or msgspec.UNSET,
    )


def _each_once(samples: Sequence[Sample]) -> list[Sample]:
    """Leave out a radio's copies of its readings."""
    others = (
        earlier
        for later, earlier in pairwise(samples)
        if earlier.value != later.value or later.time_us - earlier.time_us > COPY_US
    )
    return [samples[0], *others]


def _repeats(samples: Sequence[Sample]) -> bool:
    """Whether two transmissions in a row had the same value."""
    return any(
        earlier.value == later.value and later.time_us - earlier.time_us > COPY_US
        for later, earlier in pairwise(samples)
    )


def _rests(values: Sequence[float], times_us: Times, heard_us: Times, mean_us: float) -> bool:
    """Whether numbers, newest first, may have ended because nothing changes any more.

    `times_us` has the field's times, and `heard_us` those of the stream's newest events. There are two signs of a rest:
    a burst of changes has ended while the stream continues, or the value has fallen to about 0 and is not repeated.
    """
    interval_us = median_pace(times_us)[0] or 0
    is_in_every_event = times_us == heard_us
    if not is_in_every_event and (later_us := [each for each in heard_us if each > times_us[0]]):
        # The stream continues without this field, so in time only the values in the field index will be left. Judging
        # by those alone keeps the result from changing then.
        values = values[:KEPT_VALUES]
        # In a burst, the readings came quickly, and more than twice as often as the stream's events since.
        was_burst = interval_us < min(BURST_US, (median_pace((*later_us, times_us[0]))[0] or 0) / 2)
        if was_burst and all(one != other for one, other in pairwise(values)):
            return True
    elif is_in_every_event and abs(mean_us - interval_us) < interval_us / 4:
        # Pauses would have raised the stream's mean interval above the recent one, so this sensor never rests.
        return False
    # A value counts as idle if it is tiny beside the highest one, like a standby load. A sensor that has sent the same
    # idle value three times in a row also reports while nothing changes.
    idle_limit = NEAR_ZERO * abs(max(values))
    return 0 <= values[0] <= idle_limit and all(
        each > idle_limit or len([*run]) < 3 for each, run in groupby(values)
    )


def _kind_of(samples: list[Sample], recent: int, *, is_needed: bool) -> Kind | None:
    """Decide by the recent values if possible, so that a field that once held a number can become a state."""
    if all(each.value is None for each in samples):  # many devices list the settings that they lack
        return None
    for part in (samples[:recent], samples):
        for kind in ("number", "boolean"):
            if any(_readings(kind, part)):
                return kind
        words = [word for _, word in _readings("text", part)]
        if _are_states(words) and (part is samples or not all(map(_FAULT.search, words))):
            return "text"
    return "text" if words and is_needed else None


def _readings(kind: Kind, samples: list[Sample]) -> Iterator[tuple[Sample, Any]]:
    """Yield the samples that are usable in a field of this kind, each with its value."""
    for each in samples:
        if isinstance(value := each.value, bool):
            if kind == "boolean":
                yield each, value
        elif (number := number_in(value)) is not None:
            if kind == "number":
                yield each, number
        elif kind == "text" and state_in(value) and not is_blank(value):
            yield each, value


def _unusable_since_us(samples: list[Sample], latest: Sample) -> int:
    later = samples[: samples.index(latest)]
    # The result is the time of the first unusable value. If there are many, the field index may have dropped that one,
    # so the time of the last usable value stands in.
    return later[-1].time_us if 0 < len(later) < KEPT_VALUES else latest.time_us


def is_fault(value: Any) -> bool:
    """Whether a value is blank, or a word with which a sensor may say that it has failed."""
    return is_blank(value) or (isinstance(value, str) and _FAULT.search(value) is not None)


def is_unusable(kind: Kind, value: Any) -> bool:
    """Whether a value is blank, or a word in place of a number or a boolean."""
    return is_blank(value) or (kind != "text" and number_in(value) is None)


def _is_own_time(clock_us: int, number: float) -> bool:
    """Whether `number` looks like a Unix timestamp within a day of the event's time `clock_us`.

    The unit may be seconds, milliseconds, microseconds or nanoseconds.
    """
    return number > 1e9 and any(abs(number * unit_us - clock_us) < _DAY_US for unit_us in (1e6, 1e3, 1, 1e-3))


def _are_states(values: list[str]) -> bool:
    """Whether the strings look like states (such as "on" and "off"), and not like ids, times, messages or units."""
    if not values or any(map(_ID_OR_TIME.search, values)):
        return False
    # A state changes among a few words. A text that never changes is a label, and one that rarely repeats is a message.
    distinct = len(set(values))
    return values[0].lower() in _STATE_WORDS or 1 < distinct <= max(3, len(values) // 2)
