"""Splits the bytes from an MQTT broker into packets, and decodes the PUBLISH packets.

The paho library is not used for this, for two reasons. It buffers a whole message, however large. It also disconnects
on a property that it cannot decode, and the broker then resends that message after every reconnect.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, NamedTuple

from shoal.outbound.attempt import ExchangeFailed
from shoal.outbound.mqtt_integers import MALFORMED, variable_integer

_PUBLISH: Final = 3
_SUBSCRIPTION_ID: Final = 0x0B
_USER_PROPERTY: Final = 0x26
_NUMBER_BYTES: Final = {0x01: 1, 0x02: 4, 0x23: 2}
"""The sizes of the numeric properties of a PUBLISH packet. The others consist of strings with a length."""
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
    subscription_ids: tuple[int, ...] = ()
    # The remaining fields are not in the packet, but are set later by the input.
    # A message is *replayed* if the broker had retained it, and sends it now because the input has subscribed.
    replayed: bool = False
    # This says that the session has already received this message, or a newer one of its topic.
    outdated: bool = False
    # This says that the broker passes on the publisher's flag `retained` in new messages too, which needs MQTT 5.
    shows_retain: bool = False
    # An input that gathers messages before it stores them notes their arrival, so that the wait does not misdate them.
    arrived_us: int | None = None
    # This says that the discovery of sensors wants the message stored.
    discovered: bool = False


class PacketReader:
    """Decodes a stream of packets in bounded memory, by discarding the end of each oversized message."""

    def __init__(self, max_payload_bytes: int, *, has_properties: bool) -> None:
        self._limit = max_payload_bytes + _HEADER_BYTES
        self._has_properties = has_properties
        self._buffer = bytearray()
        self._discard = 0
        """How many bytes of an oversized message have yet to arrive, and will be skipped."""

    def feed(self, received: bytes) -> list[Message | bytes]:
        """Buffer `received`, and return all packets that are now complete. Raises ExchangeFailed.

        A PUBLISH packet is returned as a `Message`, and any other packet as bytes.
        """
        buffer = self._buffer
        at = min(self._discard, len(received))
        buffer += received
        self._discard -= at
        packets: list[Message | bytes] = []
        # A packet begins at `at` with one byte, whose upper half is its type. The length of its body follows.
        # `variable_integer` returns that number and the offset after it, or None if the number is still incomplete.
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
        # The body has the topic after its two-byte length, a packet id unless the QoS is 0, properties in MQTT 5, and
        # the payload. `length` is its full size, even if `body` was cut. In `flags`, bit 3 is DUP, and bit 0 is RETAIN.
        at = 2 + int.from_bytes(body[:2])
        topic = body[2:at]
        packet_id = 0
        if flags & 0b110:  # The QoS is above 0, so it must be 1, the highest that we subscribe with.
            packet_id = int.from_bytes(body[at : at + 2])
            at += 2
        ids: tuple[int, ...] = ()
        if self._has_properties:
            # If the size of the properties is cut off, the substitute puts `at` beyond the packet, which is refused.
            size, start = variable_integer(body, at) or (length, 1)
            at = start + size
            ids = _subscription_ids(body[start:at]) if size else ()
        if at > length:
            raise ExchangeFailed(MALFORMED)
        return Message(topic, body[at:], length - at, packet_id, bool(flags & 0b1000), bool(flags & 1), ids)


def _subscription_ids(properties: bytes) -> tuple[int, ...]:
    ids = []
    at = 0
    with suppress(ExchangeFailed):  # A malformed property must not keep the message from being stored.
        while at < len(properties):
            name = properties[at]
            at = at + 1
            if name == _SUBSCRIPTION_ID:
                number, at = variable_integer(properties, at) or (0, len(properties))
                ids.append(number)
            elif name in _NUMBER_BYTES:
                at += _NUMBER_BYTES[name]
            else:
                for _ in range(2 if name == _USER_PROPERTY else 1):
                    at += 2 + int.from_bytes(properties[at : at + 2])
    return tuple(ids)
