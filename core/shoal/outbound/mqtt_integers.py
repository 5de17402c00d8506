"""Decodes the variable byte integers in which MQTT states lengths."""

from __future__ import annotations

from typing import Final

from shoal.outbound.attempt import ExchangeFailed

MALFORMED: Final = "the broker sent a packet that is not valid MQTT"


def variable_integer(data: bytes | bytearray, start: int) -> tuple[int, int] | None:
    """Decode the MQTT variable byte integer at `start`. Return its value and end offset, or None if incomplete."""
    value = 0
    for index in range(4):
        if start + index >= len(data):
            return None
        value |= (data[start + index] & 0x7F) << 7 * index
        if not data[start + index] & 0x80:
            return value, start + index + 1
    raise ExchangeFailed(MALFORMED)
