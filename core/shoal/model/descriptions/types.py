"""What a sensor or an admin says about a stream. An attribute that is None is left to the next layer."""

# There are three *layers*. An admin's override wins over the sensor's own description, and that wins over the table of
# well-known field names (see `shoal.sensors.shown`). A description's *source* is the MQTT topic on which an input has
# discovered it. A `diagnostic` field is about the sensor itself, such as its battery. A `counter` grows with
# consumption, as an energy meter does.

from __future__ import annotations

from typing import Final

import msgspec

MAX_TITLE: Final = 80
"""The maximum number of characters in a title, a group, a label or a word."""
MAX_UNIT: Final = 16
MAX_RANK: Final = 1_000


class FieldDescription(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """What a sensor says about one field.

    An empty `unit` means that no unit may be shown, as after a template that calculates. `quantity` is Home Assistant's
    device class, or a well-known field name. `words` maps states, such as `true` or `ON`, to what is shown.
    `on` and `off` are the states of a binary sensor, for which `quantity` gives the words and the warning.
    `resets` is false for a total that may run backwards, and `direction` is true for an angle that wraps around.
    """

    label: str | None = None
    unit: str | None = None
    quantity: str | None = None
    diagnostic: bool | None = None
    counter: bool | None = None
    words: dict[str, str] | None = None
    on: str | None = None
    off: str | None = None
    resets: bool | None = None
    direction: bool | None = None


class StreamDescription(msgspec.Struct, frozen=True, omit_defaults=True):
    """What one source says about a stream, or about the streams of a pattern if `is_pattern` is true.

    The keys of `fields` are names as /v1/latest gives them. Descriptions with the same `device` share their `group` and
    `device_name`. Without a `title`, the title is made from `device_name`. `topic` is the MQTT topic or filter.
    `continues` names the stream that has the sensor's earlier readings.
    """

    stream: str
    title: str | None = None
    group: str | None = None
    fields: dict[str, FieldDescription] = {}
    is_pattern: bool = False
    device: str | None = None
    device_name: str | None = None
    topic: str | None = None
    continues: str | None = None


class FieldOverride(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """What an admin has set for one field. An empty `unit` means none, and a lower `rank` comes first."""

    label: str | None = None
    unit: str | None = None
    rank: int | None = None
    diagnostic: bool | None = None
    counter: bool | None = None
    # `valid` has the lowest and the highest valid number, with None for no limit. `ignore` has the start and the end of
    # each period to ignore. Series leave out the readings that are invalid or ignored.
    valid: tuple[float | None, float | None] | None = None
    ignore: tuple[tuple[int | str, int | str], ...] | None = None
    # This is the time between the field's readings, as a duration such as `5m`.
    reports_every: str | None = None


class Override(msgspec.Struct, frozen=True, omit_defaults=True):
    """What an admin has set for one stream. An empty `group` or `continues` means none."""

    title: str | None = None
    group: str | None = None
    hidden: bool | None = None
    fields: dict[str, FieldOverride] = {}
    continues: str | None = None
