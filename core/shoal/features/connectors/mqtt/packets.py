"""Splits the bytes from an MQTT broker into packets, and decodes the PUBLISH packets.

The paho library is not used for this, for two reasons. It buffers a whole message, however large. It also disconnects
on a property that it cannot decode, and the broker then resends that message after every reconnect.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from shoal.outbound.attempt import ExchangeFailed
from shoal.outbound.mqtt_integers import MALFORMED, variable_integer

_PUBLISH: Final = 3
_HEADER_BYTES: Final = 1 << 17
"""The space for a packet's topic and properties, in addition to its payload."""


class Message(NamedTuple):
    """A received message. `packet_id` is 0 at QoS 0. `payload` is incomplete if it is shorter than `size`."""

    topic: bytes
    payload: bytes
    size: int
    packet_id: int = 0
    dup: bool = False
    retained: bool = False


class PacketReader:
    """Decodes a stream of packets in bounded memory, by discarding the end of each oversized message."""

    def __init__(self, max_payload_bytes: int, *, has_properties: bool) -> None:
        self._limit = max_payload_bytes + _HEADER_BYTES
        self._has_properties = has_properties
        self._buffer = bytearray()
        self._discard = 0

    def feed(self, received: bytes) -> list[Message | bytes]:
        """Buffer `received`, and return all packets that are now complete. Raises ExchangeFailed.

        A PUBLISH packet is returned as a `Message`, and any other packet as bytes.
        """
        buffer, at = self._buffer, min(self._discard, len(received))
        buffer += received
        self._discard -= at
        packets: list[Message | bytes] = []
        while (header := variable_integer(buffer, at + 1)) is not None:
            length, start = header
            end = start + min(length, self._limit)
            if end > len(buffer):
                break
            if buffer[at] >> 4 == _PUBLISH:
                packets.append(self._message(buffer[at], bytes(buffer[start:end]), length))
            elif length > self._limit:
                raise ExchangeFailed(MALFORMED)
            else:
                packets.append(bytes(buffer[at:end]))
            at = start + length
        self._discard += max(0, at - len(buffer))
        del buffer[:at]
        return packets

    def _message(self, flags: int, body: bytes, length: int) -> Message:
        at = 2 + int.from_bytes(body[:2])
        topic, packet_id = body[2:at], 0
        if flags & 0b110:  # The QoS is above 0, so it must be 1, the highest that we subscribe with.
            packet_id = int.from_bytes(body[at : at + 2])
            at += 2
        if self._has_properties:
            at = sum(variable_integer(body, at) or (length, 1))
        if at > length:
            raise ExchangeFailed(MALFORMED)
        return Message(topic, body[at:], length - at, packet_id, bool(flags & 0b1000), bool(flags & 1))
