"""Says which hazard an alarm is for, and which fields may detect one. This module does no I/O."""

# A *detector* is a field that its tile shows with a `hazard`. Its `alarm_state` is the stored state that means danger,
# as a text such as "true". Its `words` map such states to what people see, such as "wet".

from __future__ import annotations

from collections.abc import Container, Iterator
from functools import lru_cache
from itertools import islice
from typing import Any, Final

from shoal.errors import InvalidRequest
from shoal.features.alarms.rules import TEXT_CHARACTERS, ValueCondition
from shoal.features.alarms.wording import Wording, judge
from shoal.model.descriptions.types import Override, StreamDescription
from shoal.model.series.series import FieldPath, field_name, field_path, interpretations, leaves, number_in
from shoal.sensors.guesses import UNNAMED
from shoal.sensors.latest.field_index import LEAVES
from shoal.sensors.latest.fields import is_fault
from shoal.sensors.shown import ShownField, shown_value
from shoal.sensors.states import stored_text
from shoal.sensors.well_known import Hazard

State = bool | float | str
_COMMON_STATES: Final[tuple[State, ...]] = (True, "1", "ON", "on", "wet")
_WET_OR_DRY: Final = frozenset({"wet", "dry"})


def names_of(condition: ValueCondition) -> list[str]:
    """Return the names that the web page's tiles may have for a condition's field."""
    return [*map(field_name, interpretations(field_path(condition.field, "field")))]


def hazard_of(condition: ValueCondition) -> Hazard | None:
    """Return the hazard whose alarming state a condition names by its own words, even if no sensor has its field."""
    if condition.equals is None:
        return None
    imagined = (_undescribed(names_of(condition)[0], state) for state in _COMMON_STATES)
    fitting = (each.hazard for each in imagined if each.hazard and is_for_danger(condition, each))
    return "leak" if condition.equals.casefold() == "wet" else next(fitting, None)


def is_for_danger(condition: ValueCondition, detector: ShownField) -> bool:
    """Return whether the detector's alarming state meets the condition, and none of its other states does."""
    return [state for state in detector.states or () if _meets(condition, detector, state)] == [
        detector.alarm_state
    ]


def fires_for(condition: ValueCondition, detector: ShownField) -> bool:
    """Return whether a detector's alarming state meets the condition. Sharing a name such as `value` is not enough."""
    # If the alarming state is not known, any condition that compares with a state is assumed to fit.
    state = detector.alarm_state
    return _meets(condition, detector, state) if state else condition.equals is not None


def _meets(condition: ValueCondition, field: ShownField, state: str) -> bool:
    value = {"boolean": state == "true", "number": number_in(state), "text": state}[field.kind]
    # `judge` returns whether the condition holds and a message, or None if it cannot compare the value.
    judged = judge(condition, value, Wording("", field, is_named=True))
    return judged is not None and judged[0]


def word_for(detector: ShownField, state: State) -> str:
    """Return what the tile shows for a state. A sensor may also send that word itself."""
    text = stored_text(state)
    return (detector.words or {}).get(text, text)


def is_alarming(detector: ShownField, state: State) -> bool | None:
    """Return whether a state means danger, or None if that is not known."""
    word = word_for(detector, state).casefold()
    known = (word_for(detector, each).casefold() for each in detector.states or ())
    if not detector.alarm_state or word not in known:
        return None
    return word == word_for(detector, detector.alarm_state).casefold()


def is_unknown_state(field: ShownField, value: object, *, was_detector: bool) -> bool:
    """Return whether a value of an alarm's own field says nothing about the hazard that the field detects."""
    # A text that no device has announced has known states only while its value is one of them, so a fault needs its own
    # check. Any other word may be the harmless one that the owner expects. That includes "none", as a Shelly Gas sends.
    if was_detector and isinstance(value, str) and value.lower() != "none" and is_fault(value):
        return is_alarming(field, value) is not False
    if not (field.hazard and field.alarm_state):
        return False
    return not isinstance(value, str | int | float) or is_alarming(field, value) is None


def stand_in(state: State) -> State:
    """Return the value with which to describe a field that may be a detector, and has sent `state`."""
    if isinstance(state, float) and state not in {0, 1}:
        return 2.0  # Only 0 and 1 can be states by a field's name, so all other numbers are alike.
    # A tile takes a field that says "offline" for a diagnostic, but a detector that says so has merely failed.
    return "error" if isinstance(state, str) and state.lower() == "offline" else state


def possible_detectors(data: Any, likely: Container[str]) -> Iterator[tuple[str, State]]:
    """Yield the names and values of the fields that may be detectors. Those in `likely` always may."""
    # An alarm may see every event of a store, and describing all their fields as tiles do would be too slow.
    for steps, value in islice(leaves(data), LEAVES):
        name, may_detect = _judged_by_name(steps)
        says_so = isinstance(value, str) and value.lower() in _WET_OR_DRY
        if name and (may_detect or says_so or name in likely):
            if (number := None if isinstance(value, bool) else number_in(value)) is not None:
                yield name, number
            elif isinstance(value, bool | str):
                yield name, value[:TEXT_CHARACTERS] if isinstance(value, str) else value


@lru_cache(maxsize=2_048)
def _judged_by_name(steps: FieldPath) -> tuple[str, bool]:
    name = field_name(steps)
    try:
        return name, name in UNNAMED or bool(_undescribed(name, state=True).hazard)
    except InvalidRequest:  # no tile shows a field with such a name
        return "", False


def _undescribed(name: str, state: State) -> ShownField:
    return shown_value("", ("", name, state), StreamDescription(""), Override())
