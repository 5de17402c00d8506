"""Tells a LoRaWAN sensor's decoded values from the envelope that The Things Stack or ChirpStack puts around them."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

_MARKS: Final = frozenset(
    {
        "uplink_message.f_port",
        "uplink_message.f_cnt",
        "uplink_message.settings.frequency",
        "fPort",
        "fCnt",
        "txInfo.frequency",
    }
)
"""One of these fields shows that a stream has uplinks. The servers leave out a number that is 0."""
_DECODED: Final = (
    ("uplink_message", "decoded_payload"),
    ("uplink_message", "normalized_payload"),
    ("object",),
)
_THINGS_STACK: Final = "uplink_message end_device_ids correlation_ids simulated"
_CHIRPSTACK: Final = (
    "deviceInfo applicationID devEUI devAddr adr dr fCnt fPort confirmed confirmedUplink data rxInfo txInfo"
)
_ENVELOPE: Final = frozenset(f"{_THINGS_STACK} {_CHIRPSTACK}".split())


def sensors_own_path(steps: tuple[str, ...], fields: Collection[str]) -> tuple[str, ...] | None:
    """Return a field's path without the envelope, or None if the field is part of it. `fields` are the stream's."""
    if not any(each in fields for each in _MARKS):
        return steps
    for prefix in _DECODED:
        if steps[: len(prefix)] == prefix:
            return steps[len(prefix) :] or steps
    return None if steps[0] in _ENVELOPE else steps
