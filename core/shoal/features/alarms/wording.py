"""Compares and describes a reading in the words of its tile. This module does no I/O.

A *tile* is a stream as the web page shows it. A *state* is a text that a sensor sends, and a *word* is what the tile
shows for it. With `field.words` of {"ON": "open", "OFF": "closed"}, the reading "ON" meets both `equals="ON"` and
`equals="open"`. `judge` makes that comparison. `unannounced` and `mismatch` warn that the condition may never be met.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

import msgspec

from shoal.features.alarms.evaluation import short
from shoal.features.alarms.rules import ValueCondition
from shoal.model.series.series import state_in
from shoal.sensors.shown import ShownField
from shoal.sensors.states import stored_text

_NAMED_STATES: Final = 6
_OUT_OF_REACH: Final = {"offline": {"offline", "online"}, "unknown": {"unknown"}}
"""The words that a gateway sends in place of a state, each with the texts of `equals` for which it is a state."""
_ONE_OF_TWO: Final = frozenset({"on", "off", "open", "closed", "locked", "unlocked", "true", "false"})
"""The states whose opposite is no fault. A machine that is `jammed` may well change to the state `error`."""
_FAULT: Final = re.compile(r"(?<![a-z])(?:err|error|fail|failed|failure|fault|timeout)(?![a-z])")


class Wording(NamedTuple):
    """How a message calls a field of a stream. Unless the sensor `is_named`, messages quote what is stored."""

    name: str
    field: ShownField
    is_named: bool


def judge(condition: ValueCondition, value: object, wording: Wording) -> tuple[bool, str] | None:
    """Return whether `value` meets the condition, and a message. Return None if it cannot be compared."""
    name, field, is_named = wording
    if (compared := condition.compare(value, field.unit if is_named else None)) is None:
        return None
    holds, text = compared
    if condition.equals is not None:
        # The keys of `words` are texts, so the number 1.0 must become the state "1".
        state = text.removesuffix(".0")
        wanted_states = _states_called(condition.equals, field)
        # If `equals` is a word such as "open", the state behind it meets the condition too. So does the word itself,
        # which a sensor may send although it has announced another text for that state.
        holds = holds or bool(
            wanted_states and field.words and _is_called(state, field.words, condition.equals)
        )
        if field.words and (is_named or wanted_states):
            text = field.words.get(state, text)
        elif is_named and field.unit and field.kind == "number":
            text = f"{text} {field.unit}"
    return holds, f"{name} is {short(text)}"


def is_out_of_reach(value: object, wanted: str | None = None) -> bool:
    """Return whether a value only says that the sensor cannot be asked, and the alarm is not about just that."""
    word = value.casefold() if isinstance(value, str) else ""
    state = (wanted or "").casefold()
    if word in _OUT_OF_REACH:
        return state not in _OUT_OF_REACH[word]
    return state in _ONE_OF_TWO and _FAULT.search(word) is not None


def in_past_tense(message: str) -> str:
    """Return the message of a reading, such as `x is 5`, as `x was 5`."""
    return " was ".join(message.rsplit(" is ", 1))


def shown_text(value: str | float, wording: Wording) -> str:
    """Return a value with the word or the unit that its tile shows."""
    field = wording.field
    # `stored_text` rounds a number to six digits, and a counter has more.
    text = stored_text(value) if isinstance(value, str | bool) else repr(value).removesuffix(".0")
    if not wording.is_named:
        return text
    return (field.words or {}).get(text, f"{text} {field.unit}" if field.unit else text)


def unannounced(condition: ValueCondition, value: object, wording: Wording) -> str | None:
    """Say what is wrong if the condition is the word for one of two states, and `value` is neither of them."""
    field = wording.field
    words = wording.field.words or {}
    if condition.equals is None or len(words) != 2 or not _states_called(condition.equals, field):
        return None
    if not isinstance(value, str | int | float):
        return None
    state = stored_text(value)
    if any(_is_called(state, words, word) for word in words.values()):
        return None
    return f"is {_quoted(value)} instead of {' or '.join(words)}: check the sensor, or set `equals` to what it sends"


def mismatch(condition: ValueCondition, value: object, wording: Wording) -> str | None:
    """Return a warning if a field with this `value`, which does not meet the condition, may never meet it."""
    name, field, _ = wording
    wanted = condition.equals
    words = field.words or {}
    # `equals` is the word for one of the field's states, so the condition can be met.
    if wanted is not None and _states_called(wanted, field):
        return None
    type_can_match = condition.can_match_type_of(value)
    # `field.states` has the stored texts that the field is known to take. There are three kinds of warning:
    # - Those states lack `equals`. They are offered instead if the value is a text, or if they have words and no value
    #   of this type could match.
    # - No states are known, but the value looks like one (`state_in`), so `equals` may be misspelt.
    # - The value is a boolean or a number, and no value of that type can meet the condition.
    is_unknown = wanted is not None and wanted not in (field.states or ())
    if field.states and is_unknown and (isinstance(value, str) or (words and not type_can_match)):
        choices = (
            f"{words[each]} ({each})" if each in words else each for each in field.states[:_NAMED_STATES]
        )
        advice = f"is not known to take {_quoted(wanted)}: set `equals` to {' or '.join(choices)}"
    elif is_unknown and field.kind == "text" and state_in(value):
        advice = f"is not known to take {_quoted(wanted)}: check the spelling, unless that state is just rare"
    elif type_can_match:
        return None
    elif isinstance(value, bool):
        advice = "no boolean meets the condition: set `equals` to true or false"
    else:
        advice = "no number meets the condition: set `equals` to a number, unless the field can be a string"
    return f"may never fire: {name} is {_quoted(value)}, and {advice}"


def _states_called(word: str, field: ShownField) -> list[str]:
    """Return the stored states that are shown as `word`. With the words {"ON": "open"}, "Open" gives ["ON"]."""
    # A stored text keeps its meaning, even if it is also the word for another state.
    if not field.words or word in field.words:
        return []
    return [state for state, each in field.words.items() if each.casefold() == word.casefold()]


def _is_called(state: str, words: dict[str, str], word: str) -> bool:
    return words.get(state, state).casefold() == word.casefold()


def _quoted(value: object) -> str:
    return short(msgspec.json.encode(value).decode())
