"""Reads values from JSON that any client of the broker may have written. A value of the wrong type counts as absent."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from shoal.base.text import without_controls
from shoal.features.connectors.mqtt.payloads import data_of, fallback_of
from shoal.model.descriptions.types import MAX_TITLE, FieldDescription, StreamDescription
from shoal.model.series.series import state_in
from shoal.types import Limits

MAX_FIELDS: Final = 200
"""The most fields that one message can describe for one topic."""
MAX_FIELD_NAME: Final = 200
DIAGNOSTIC: Final = FieldDescription(diagnostic=True)

_LIMITS: Final = Limits()


class Parsed(NamedTuple):
    """The descriptions in a message, and the reasons why parts of it were refused."""

    descriptions: list[StreamDescription]
    refusals: list[str]


def object_in(payload: bytes) -> dict[str, Any]:
    """Decode a JSON object, with the same repairs as for a stored message. Raises ValueError."""
    value = data_of(payload, _LIMITS)[2]
    # `data_of` wraps other JSON and plain text as {"value": ...}, so a dict proves nothing yet. The payload must begin
    # with a brace, perhaps after the three bytes of a byte-order mark. `fallback_of` detects a payload that does so,
    # but was wrapped as text because it is invalid.
    if type(value) is not dict or b"{" not in payload.lstrip()[:4] or fallback_of(payload, value):
        raise ValueError("it is not a valid JSON object, or is nested too deeply")
    return value


def as_object(value: Any) -> dict[str, Any]:
    """Return `value` if it is an object, and otherwise an empty one."""
    return value if type(value) is dict else {}


def as_list(value: Any) -> list[Any]:
    """Return `value` if it is an array, and otherwise an array that holds it, unless it is null."""
    return value if type(value) is list else [] if value is None else [value]


def as_text(value: Any, limit: int = MAX_TITLE) -> str | None:
    """Return a short line of text without control characters, or None if `value` has none."""
    if type(value) is not str:
        return None
    # The first cut limits the work on a huge text, and leaves room for the spaces and controls that are removed.
    return " ".join(without_controls(value[: 4 * limit]).split())[:limit].rstrip() or None


def as_state(value: Any) -> str | None:
    """Return the state that a field with this value has in a series."""
    return state_in(str(value) if type(value) is int else value)


def describe(
    topic: str,
    fields: Mapping[str, FieldDescription],
    device: str | None = None,
    device_name: str | None = None,
) -> StreamDescription:
    """Return the description of a topic. The input later puts the stream's id in the place of the topic."""
    return StreamDescription(
        topic,
        fields=dict(fields),
        is_pattern="+" in topic,
        device=device,
        device_name=device_name,
        topic=topic,
    )


def most_important(fields: Mapping[str, FieldDescription]) -> dict[str, FieldDescription]:
    """Return as many of the fields as a description may have. Diagnostics are the first to go."""
    kept = [each for each in fields.items() if len(each[0]) <= MAX_FIELD_NAME]
    if len(kept) > MAX_FIELDS:
        kept.sort(key=lambda each: bool(each[1].diagnostic))
    return dict(kept[:MAX_FIELDS])
