"""Describes the streams that Home Assistant writes in line protocol. Each point has all attributes of its entity."""

# An *entity* is one value that Home Assistant tracks, such as a temperature, and has a stream of its own. A *point* is
# one line of InfluxDB's line protocol, and becomes one event, such as:
#
#     `{"value": 19.5, "device_class_str": "temperature", "friendly_name_str": "Attic"}`
#
# The reading is in `value` if it is a number, and in `state` if it is text. Home Assistant appends `_str` to the name
# of each attribute that is text.

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from shoal.errors import DatabaseCorrupt, StreamNotFound, StreamTombstoned
from shoal.model.descriptions.types import MAX_TITLE, MAX_UNIT, FieldDescription, StreamDescription
from shoal.model.series.series import field_name
from shoal.sensors.topics import ENTITY, readable
from shoal.store.local import LocalStore
from shoal.types import Event, decode_payload

_CONSUMED: Final = ("energy", "gas", "water", "precipitation", "volume")


def is_counter(state_class: str | None, quantity: str | None) -> bool:
    """Return whether an entity grows with consumption. Any other total may also fall, as a balance does."""
    return state_class == "total_increasing" or (state_class == "total" and quantity in _CONSUMED)


async def completed(store: LocalStore, said: StreamDescription) -> StreamDescription:
    """Return the description that an entity's last event gives, unless an input has described the stream's fields.

    `said` is the description that the inputs have discovered. It is returned as it is for any other stream.
    """
    if not said.fields and ENTITY.search(said.stream):
        # A missing or damaged stream needs no report here, because the read of its latest values reveals that.
        with suppress(StreamNotFound, StreamTombstoned, DatabaseCorrupt):
            for event in await store.streams.read(said.stream, None, 1, "backward", consistency="local"):
                return described_by(event) or said
    return said


def described_by(event: Event) -> StreamDescription | None:
    """Return what an event says about its stream, if it is the point of an entity."""
    if (entity := ENTITY.search(event.stream_id)) is None:
        return None
    point = decode_payload(event.data_raw, event.content_type)
    return _described(event.stream_id, entity["name"], point) if isinstance(point, dict) else None


def _described(stream_id: str, name: str, point: dict[Any, Any]) -> StreamDescription:
    def text(attribute: str, most: int) -> str | None:
        value = point.get(f"{attribute}_str")
        return " ".join(value.split())[:most] or None if isinstance(value, str) else None

    quantity = text("device_class", MAX_TITLE)
    # A diagnostic field is about the sensor itself. All fields count as such, except the reading, which is set below.
    fields = {field_name((str(key),)): FieldDescription(diagnostic=True) for key in point}
    # A state such as `on` comes with the value 1. That only repeats the state, and so stays a diagnostic.
    if isinstance(state := point.get("state"), str):
        on, off = ("on", "off") if state in {"on", "off"} else (None, None)
        fields["state"] = FieldDescription(
            readable(quantity or "state"), None, quantity, diagnostic=False, on=on, off=off
        )
    else:
        fields["value"] = FieldDescription(
            readable(quantity or "value"),
            text("unit_of_measurement", MAX_UNIT),
            quantity,
            diagnostic=False,
            counter=is_counter(text("state_class", MAX_TITLE), quantity),
        )
    return StreamDescription(stream_id, text("friendly_name", MAX_TITLE) or readable(name), fields=fields)
