"""Describes the streams that Home Assistant writes, in line protocol or with `mqtt_statestream`."""

# An *entity* is one value that Home Assistant tracks (see `shoal.model.descriptions.entities`). A *point* is one line
# of InfluxDB's line protocol, and becomes one event. The reading is in `value` if it is a number, and in `state` if it
# is text. A message of `mqtt_statestream` has only the reading, so the entity's name must say what it is.

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any, Final

from msgspec.structs import replace

from shoal.errors import DatabaseCorrupt, StreamNotFound, StreamTombstoned
from shoal.model.descriptions.entities import ENTITY, READING, attributes_of, described_number
from shoal.model.descriptions.types import FieldDescription, StreamDescription
from shoal.model.series.series import field_name
from shoal.sensors import well_known as table
from shoal.sensors.guesses import BARE
from shoal.sensors.topics import Entity, entity_of, readable
from shoal.store.local import LocalStore
from shoal.types import Event, decode_payload

BATTERY_NAME: Final = re.compile(
    r"(?P<device>\w+?)(?:_low)?_batter(?:y|i[aej]?)(?:_plus)?(?:_(?:level|percent|percentage|low|state|status))?"
    r"(?P<number>_\d+)?"
)
"""Matches the whole name of a device's battery. Home Assistant adds a number to a name that is already taken."""
_TELLING_ENDS: Final = {
    "binary_sensor": [name for name, known in table.STATES.items() if known.hazard],
    "sensor": [name for name, known in table.NUMBERS.items() if known.label in table.DRIFTING_LABELS],
}
"""For each domain, the quantities on which alarms depend. No others are guessed: `hot_water` need not be a meter."""


async def completed(store: LocalStore, said: StreamDescription) -> StreamDescription:
    """Return the description that an entity's last event gives, unless an input has described the stream's fields.

    `said` is the description that the inputs have discovered. It is returned as it is for any other stream.
    """
    if not said.fields and entity_of(said.stream):
        # A missing or damaged stream needs no report here, because the read of its latest values reveals that.
        with suppress(StreamNotFound, StreamTombstoned, DatabaseCorrupt):
            for event in await store.streams.read(said.stream, None, 1, "backward", consistency="local"):
                return described_by(event) or said
    return said


def described_by(event: Event) -> StreamDescription | None:
    """Return what an event says about its stream, if that is an entity's."""
    if (entity := entity_of(event.stream_id)) is None:
        return None
    point = decode_payload(event.data_raw, event.content_type)
    if not isinstance(point, dict):
        return None
    if ENTITY.search(event.stream_id):
        return _described(event, entity, point)
    if (quantity := _quantity_named(entity)) is None:
        return None
    on, off = ("on", "off") if entity.domain == "binary_sensor" else (None, None)
    words = _battery_words(entity, point.get(BARE))
    field = FieldDescription(quantity=quantity, diagnostic=False, words=words, on=on, off=off)
    return StreamDescription(event.stream_id, fields={BARE: field})


def _quantity_named(entity: Entity) -> str | None:
    """Return the quantity with which an entity's name ends, as it does unless the owner has changed the name."""
    if entity.domain not in _TELLING_ENDS:
        return None
    if BATTERY_NAME.fullmatch(entity.name):
        return "battery"
    ends = "|".join(_TELLING_ENDS[entity.domain])
    # A name such as `no_leak` reverses the states.
    found = re.search(rf"(?<!_no)_({ends})(?:_\d+)?\Z", f"_{entity.name}")
    return found[1] if found else None


def _battery_words(entity: Entity, state: object) -> dict[str, str] | None:
    """Some devices grade their battery with words such as `high` and `low`, of which only the latter matters."""
    is_low = isinstance(state, str) and state.lower() == "low" and BATTERY_NAME.fullmatch(entity.name)
    return {str(state): "low"} if is_low else None


def _described(event: Event, entity: Entity, point: dict[Any, Any]) -> StreamDescription:
    attributes = attributes_of(event, entity.domain, point)
    quantity = attributes.get("device_class") or None
    # A diagnostic field is about the sensor itself. All fields count as such, except the reading, which is set below.
    fields = {field_name((str(key),)): FieldDescription(diagnostic=True) for key in point}
    # A state such as `on` comes with the value 1. That only repeats the state, and so stays a diagnostic.
    if isinstance(state := point.get("state"), str):
        on, off = ("on", "off") if state in {"on", "off"} else (None, None)
        if words := _battery_words(entity, state):
            quantity = "battery"
        fields["state"] = FieldDescription(
            readable(quantity or "state"), None, quantity, diagnostic=False, words=words, on=on, off=off
        )
    else:
        fields[READING] = replace(
            described_number(attributes), label=readable(quantity or READING), diagnostic=False
        )
    title = attributes.get("friendly_name") or readable(entity.name)
    return StreamDescription(event.stream_id, title, fields=fields)
