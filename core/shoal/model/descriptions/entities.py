"""Reads what Home Assistant declares about an *entity*, which is one value that it tracks, such as a temperature.

In line protocol, an entity has a stream of its own, and each event repeats its attributes:

    {"value": 19.5, "device_class_str": "temperature", "friendly_name_str": "Attic"}

Home Assistant appends `_str` to the name of each attribute that is text.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from msgspec.structs import replace

from shoal.model.descriptions.types import MAX_TITLE, MAX_UNIT, FieldDescription, StreamDescription
from shoal.types import Event, decode_payload

ENTITY: Final = re.compile(r",domain=(?P<domain>\w+),(?:[^,]+,)*?entity_id=(?P<name>\w+)(?:,|\Z)")
"""Matches the streams that Home Assistant writes in line protocol."""
READING: Final = "value"
"""The field that has an entity's number."""
_CONSUMED: Final = ("energy", "gas", "water", "precipitation", "volume")


def attributes_of(event: Event, domain: str, point: Mapping[Any, Any]) -> dict[str, str]:
    """Return the attributes of an entity's event that are text, each on one line. `point` is the event's data."""
    # Home Assistant's settings can move an attribute from the fields to the tags, or the class to the measurement.
    tags = decode_payload(event.metadata_raw, event.metadata_type) if event.metadata_raw else None
    found = dict(tags) if isinstance(tags, dict) else {}
    if event.event_type.startswith(prefix := f"{domain}__"):
        found["device_class"] = event.event_type.removeprefix(prefix)
    elif event.event_type == "%":
        found["unit_of_measurement"] = "%"
    found |= {key.removesuffix("_str"): each for key, each in point.items() if str(key).endswith("_str")}
    return {key: " ".join(each.split())[:MAX_TITLE] for key, each in found.items() if isinstance(each, str)}


def described_number(attributes: Mapping[str, str]) -> FieldDescription:
    """Describe an entity's number by its attributes."""
    unit = attributes.get("unit_of_measurement", "")[:MAX_UNIT]
    described = FieldDescription(unit=unit or None, quantity=attributes.get("device_class") or None)
    return of_state_class(described, attributes.get("state_class"), has_last_reset="last_reset" in attributes)


def of_state_class(
    field: FieldDescription, state_class: str | None, *, has_last_reset: bool
) -> FieldDescription:
    """Add to a description what its state class says. A `total` is reset only if it says when, and else may fall."""
    return replace(
        field,
        # Any other total does not grow with consumption, but is a balance.
        counter=state_class == "total_increasing" or (state_class == "total" and field.quantity in _CONSUMED),
        resets=False if state_class == "total" and not has_last_reset else None,
        direction=state_class == "measurement_angle" or None,
    )


def with_number(said: StreamDescription, event: Event) -> StreamDescription:
    """Return a description of `READING` if an event is an entity's, unless `said` describes fields already."""
    if said.fields or (entity := ENTITY.search(event.stream_id)) is None:
        return said
    if not isinstance(point := decode_payload(event.data_raw, event.content_type), dict):
        return said
    return replace(said, fields={READING: described_number(attributes_of(event, entity["domain"], point))})
