"""The states that a field takes, and the words for them."""

from __future__ import annotations

from typing import Final, NamedTuple

from shoal.model.descriptions.types import FieldDescription
from shoal.sensors.latest.fields import LatestField
from shoal.sensors.well_known import Known

_BINARY: Final = (("true", "false"), ("1", "0"), ("ON", "OFF"), ("on", "off"))
_SELF_EXPLAINING: Final = tuple(
    (case(alarming), case(harmless))
    for alarming, harmless in (("open", "closed"), ("offline", "online"), ("wet", "dry"))
    for case in (str.lower, str.upper, str.title)
)
_ALARMING_WORDS: Final = frozenset(
    {"open", "wet", "detected", "low", "unlocked", "problem", "disconnected", "offline"}
)


class States(NamedTuple):
    """The stored texts that a field is known to take, their words, and the one that means trouble."""

    stored: list[str]
    words: dict[str, str]
    alarming: str | None


def states_of(field: LatestField, known: Known, said: FieldDescription) -> States:
    """Return a field's states, with the alarming one first.

    `known` is what the field's name implies, and `said` is its description.
    """
    state = stored_text(field.value)
    # `pair` has the two states that the field takes. `worded` has those that are shown as `known.words`, in the same
    # order. For example, ("true", "false") may be shown as open and closed. With `known.inverted`, it is the reverse.
    pair: tuple[str, ...]
    worded: tuple[str, ...]
    # An empty unit marks the description of a calculated value, whose `on` and `off` need not be what is stored.
    if said.on is not None and said.off is not None and said.unit != "":
        pair = worded = (said.on, said.off)
    else:
        pair = next((each for each in _BINARY + _SELF_EXPLAINING if state in each), ())
        worded = pair if pair in _BINARY else ()
        if known.inverted:
            # `contact: true` is closed, but a contact that is `ON` may be either.
            worded = () if field.kind == "text" and state not in {"true", "false"} else worded[::-1]
        if field.kind == "number":  # a measurement may happen to be 0 or 1
            pair = ()
    words = dict(zip(worded, known.words or (), strict=False)) | (said.words or {})
    stored = [*dict.fromkeys((*words, *pair))]
    alarming = next((each for each in stored if words.get(each, each).lower() in _ALARMING_WORDS), None)
    return States(sorted(stored, key=lambda each: each != alarming), words, alarming)


def stored_text(value: float | str) -> str:
    """Return a value as it is written among states."""
    if isinstance(value, str):
        return value
    return str(value).lower() if isinstance(value, bool) else f"{value:g}"
