"""Says which detectors of leaks, smoke or gas an alarm watches, and how to watch others. This module does no I/O."""

# Suppose that an alarm fires when `water_leak` is `wet`, and the owner adds a detector that calls its field `flood`.
# `watches` finds that the alarm misses it, and `options_for` gives the options for a further alarm that would not. A
# field's `alarm_state` is the stored state that means danger, as a text such as "true". Its `words` map such states to
# what people see, such as "wet".

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Final, NamedTuple

from shoal.base.text import shared_length
from shoal.base.wildcard import compile_wildcard
from shoal.features.alarms.rules import AlarmCondition, AlarmRule, ValueCondition
from shoal.features.alarms.wording import Wording, judge
from shoal.model.series.series import field_name, field_path, interpretations, number_in
from shoal.outbound.urls import hide_secrets
from shoal.sensors.guesses import hazard_named
from shoal.sensors.shown import ShownField
from shoal.sensors.well_known import Hazard

UNKNOWN_STATE: Final = "STATE"
"""Stands in a suggested command for the state that means danger, if that state is not known."""
_UNITS_MS: Final = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000}


class Detector(NamedTuple):
    """A field of a stream that tells of a hazard."""

    stream_id: str
    title: str
    field: ShownField


def names_of(condition: ValueCondition) -> list[str]:
    """Return the names that the web page's tiles may have for a condition's field."""
    return [*map(field_name, interpretations(field_path(condition.field, "field")))]


def hazard_of(condition: ValueCondition) -> Hazard | None:
    """Return the hazard that a condition is about by its own words, even if no sensor has its field."""
    if condition.equals is None:
        return None
    if condition.equals.casefold() == "wet":
        return "leak"
    return hazard_named(field_path(condition.field, "field")[-1])


def fires_for(condition: ValueCondition, field: ShownField) -> bool:
    """Return whether a detector's alarming state meets the condition. Sharing a name such as `value` is not enough."""
    # If the alarming state is not known, any condition that compares with a state is assumed to fit.
    if not (state := field.alarm_state):
        return condition.equals is not None
    value = {"boolean": state == "true", "number": number_in(state), "text": state}[field.kind]
    # `judge` returns whether the condition holds and a message, or None if it cannot compare the value.
    judged = judge(condition, value, Wording("", field, is_named=True))
    return judged is not None and judged[0]


def watches(condition: AlarmCondition, detector: Detector) -> bool:
    """Return whether an alarm with this condition fires when the detector does."""
    return (
        isinstance(condition, ValueCondition)
        and detector.field.field in names_of(condition)
        and (not condition.types or detector.field.type in condition.types)
        and compile_wildcard(condition.stream or "*")(detector.stream_id)
        and fires_for(condition, detector.field)
    )


def options_for(
    detectors: Sequence[Detector], like: AlarmRule, streams: Collection[str]
) -> Iterator[list[str]]:
    """Yield the options of `shoal alarm set` for alarms that watch the detectors, and none of the other `streams`."""
    # The new alarms copy the targets and the durations of the existing alarm `like`.
    shared = [word for url in like.notify for word in ("--notify", hide_secrets(url))]
    for option, length_ms in (("--for", like.for_ms), ("--remind", like.remind_ms)):
        if length_ms:
            shared += [option, _typed(length_ms)]
    # Detectors with the same field name and the same word for danger can share an alarm.
    alike: dict[tuple[str, str], list[str]] = {}
    for stream_id, _, field in detectors:
        state = field.alarm_state or UNKNOWN_STATE
        alike.setdefault((field.field, (field.words or {}).get(state, state)), []).append(stream_id)
    for (name, word), stream_ids in alike.items():
        for pattern in _patterns(stream_ids, streams):
            yield ["--stream", pattern, "--field", name, "--equals", word, *shared]


def _patterns(wanted: list[str], streams: Collection[str]) -> list[str]:
    """Return one pattern like `home/*/leak` if it matches only the `wanted` ones of `streams`, or else their ids."""
    if len(wanted) == 1:
        return wanted
    first = wanted[0]
    start = shared_length(wanted)
    end = shared_length(each[start:][::-1] for each in wanted)
    pattern = f"{first[:start]}*{first[len(first) - end :]}"
    # A wider pattern could take a motion sensor's `detected` for smoke.
    is_exact = pattern != "*" and {*filter(compile_wildcard(pattern), streams)} <= {*wanted}
    return [pattern] if is_exact else wanted


def _typed(length_ms: int) -> str:
    """Return a duration as it is typed on the command line, such as `5m`."""
    whole = (f"{length_ms // size}{unit}" for unit, size in _UNITS_MS.items() if length_ms % size == 0)
    return next(whole, f"{length_ms / 1_000:.3f}s")
