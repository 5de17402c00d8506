"""The wire format between microcontrollers and nodes. Decoders raise only InvalidRequest."""

from __future__ import annotations

import hmac
from binascii import crc32
from struct import Struct
from typing import Annotated, Any, Final, NamedTuple

import msgspec

from shoal.errors import InvalidRequest

NAME_PATTERN: Final = r"^[A-Za-z0-9][A-Za-z0-9_.-]{0,31}$"
LOG_PATTERN: Final = r"^[0-9a-f]{16}$"
REQUEST_BYTES: Final = 8192
PAYLOAD_BYTES: Final = 1024
FILE_PART_BYTES: Final = 1024
MAC_BYTES: Final = 32
LAST_SEQ: Final = 2**32 - 1
GROUP: Final = "239.255.77.77"

JSON_FORMAT: Final = 0
CBOR_FORMAT: Final = 1
QUALITIES: Final = ("unknown", "node", "ntp")
"""The possible sources of a device's time. A payload identifies its source by an index into this tuple."""

# docs/design/micropython.md shows these layouts. `8x` skips a nonce, which only serves to make each MAC different.
_REQUEST: Final = Struct("<8x8sIqI")
_BATCH: Final = Struct("<IHI")
_RECORD: Final = Struct("<HI")
_PAYLOAD: Final = Struct("<BBIqBB")
_FILE: Final = Struct("<II")
_RESPONSE: Final = Struct("<IIQ")
_PROBE: Final = Struct("4s8x")


class Signed(NamedTuple):
    """A message, and the MAC that came with it."""

    message: bytes
    mac: bytes

    def is_by(self, key: bytes) -> bool:
        """Return whether the MAC was computed with `key`."""
        return hmac.compare_digest(mac(key, self.message), self.mac)


class Request(NamedTuple):
    """The fields that all requests from a device share.

    `clock` is the id of the device clock from which `now_ms` was read. `parent` is the previous id of the device's log,
    if any. A device picks a new log id when its log conflicts with the records that the node has stored.
    """

    parent: str | None
    clock: int
    now_ms: int
    version: int
    """The version of the application that the device runs."""
    rest: bytes
    """The bytes between these fields and the MAC. Their format depends on the kind of request."""


_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class Report(msgspec.Struct, frozen=True):
    """The status that a device reports in its `hello` request. Older device clients send no status."""

    start_ms: _Count = 0
    """The device's clock reading when it last started. Earlier timestamps date from before a sleep or a reset."""
    set_ms: _Count = 0
    """The Unix time to which the device last set its clock, if it has slept since then. Otherwise 0."""
    dropped: _Count = 0
    """The number of events that the device has lost, and whose loss it has not yet recorded in its event log."""
    flash_error: str | None = None
    error: str | None = None
    """Why the previous attempt to deliver failed."""


class Record(NamedTuple):
    """A record of a device's log. Its `crc` also covers all records before it."""

    seq: int
    crc: int
    payload: bytes


class Batch(NamedTuple):
    """Consecutive records starting at sequence number `first`, and the CRC of the preceding record."""

    first: int
    previous_crc: int
    records: list[Record]


class Payload(NamedTuple):
    """An event as recorded by a device. An empty `stream` means the device's own stream."""

    format: int
    quality: int
    clock: int
    time_ms: int
    type: str
    stream: str
    data: bytes


def mac(key: bytes, *parts: bytes) -> bytes:
    """Return the HMAC-SHA256 of the concatenated parts."""
    return hmac.digest(key, b"".join(parts), "sha256")


def rotated_key(key: bytes, salt: bytes) -> bytes:
    """Derive the key that replaces `key`. The device and the node both compute the new key, so it is never sent."""
    return mac(key, b"rotate", salt)


def split_mac(sent: bytes, path: str = "") -> Signed:
    """Split a datagram or request body into message and MAC. For a request, the MAC also covers `path`."""
    return Signed(path.encode() + sent[:-MAC_BYTES], sent[-MAC_BYTES:])


def decode_request(body: bytes) -> Request:
    """Decode the fields of a request without checking its MAC."""
    parent, clock, now_ms, version = _unpack(_REQUEST, body[:-MAC_BYTES], "the request")
    return Request(
        parent.hex() if any(parent) else None, clock, now_ms, version, body[_REQUEST.size : -MAC_BYTES]
    )


def decode_report(rest: bytes) -> Report:
    """Decode the status report that a device sends in its `hello` request.

    An unreadable report gives a `Report` with `error` set. Raising would stop the device from delivering its events.
    """
    try:
        return msgspec.json.decode(rest or b"{}", type=Report)
    except (ValueError, RecursionError, msgspec.DecodeError):
        return Report(error="its report cannot be read")


def decode_batch(rest: bytes) -> Batch:
    """Decode the records of an `events` request, and check their CRCs."""
    first, count, previous_crc = _unpack(_BATCH, rest, "the batch")
    if first < 1 or first + count - 1 > LAST_SEQ:
        raise InvalidRequest(f"record numbers must be from 1 to {LAST_SEQ}")
    records = []
    offset = _BATCH.size
    chain = previous_crc
    for seq in range(first, first + count):
        length, crc = _unpack(_RECORD, rest, "the batch", offset)
        if not 1 <= length <= PAYLOAD_BYTES:
            raise InvalidRequest(f"record {seq} has {length} bytes, but must have 1 to {PAYLOAD_BYTES}")
        offset += _RECORD.size + length
        payload = rest[offset - length : offset]
        chain = crc32(payload, crc32(seq.to_bytes(4, "little"), chain))
        if chain != crc:
            raise InvalidRequest(f"record {seq} is damaged: its CRC does not match")
        records.append(Record(seq, crc, payload))
    if offset != len(rest):
        raise InvalidRequest(f"the batch does not end after its {count} records")
    return Batch(first, previous_crc, records)


def decode_payload(payload: bytes) -> Payload:
    """Decode the event in a record without validating the event's data."""
    data_format, quality, clock, time_ms, type_bytes, stream_bytes = _unpack(_PAYLOAD, payload, "the record")
    if data_format not in {JSON_FORMAT, CBOR_FORMAT} or quality >= len(QUALITIES):
        raise InvalidRequest(f"the record's format ({data_format}) or time quality ({quality}) is unknown")
    stream_at = _PAYLOAD.size + type_bytes
    data_at = stream_at + stream_bytes
    if data_at > len(payload):
        raise InvalidRequest("the record is cut short")
    event_type = _text(payload[_PAYLOAD.size : stream_at], "the event type")
    stream = _text(payload[stream_at:data_at], "the stream")
    return Payload(data_format, quality, clock, time_ms, event_type, stream, payload[data_at:])


def decode_file_request(rest: bytes) -> tuple[int, int, str]:
    """The version, the offset and the file name of a `file` request."""
    version, offset = _unpack(_FILE, rest, "the request")
    return version, offset, _text(rest[_FILE.size :], "the file name")


def encode_response(key: bytes, request_mac: bytes, hwm: int, crc: int, time_ms: int, extra: bytes) -> bytes:
    """Encode a signed response. Its MAC covers `request_mac`, so the response is valid for that request only."""
    # `hwm` (the high-water mark) and `crc` are the number and checksum of the log's last stored record.
    response = _RESPONSE.pack(hwm, crc, time_ms) + extra
    return response + mac(key, b"ack", request_mac, response)


def decode_probe(message: bytes) -> str:
    """Return the device name from a discovery probe. `message` is the probe with the MAC removed."""
    if _unpack(_PROBE, message, "the probe") != (b"EVQ1",):
        raise InvalidRequest("the datagram is not a discovery probe")
    return _text(message[_PROBE.size :], "the name")


def encode_location(key: bytes, probe_mac: bytes, url: str) -> bytes:
    """Encode the signed response to a device's discovery probe. It contains the node's URL."""
    response = b"EVR1" + url.encode()
    return response + mac(key, probe_mac, response)


def _unpack(layout: Struct, raw: bytes, what: str, offset: int = 0) -> tuple[Any, ...]:
    if len(raw) < offset + layout.size:
        raise InvalidRequest(f"{what} is cut short")
    return layout.unpack_from(raw, offset)


def _text(raw: bytes, what: str) -> str:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        raise InvalidRequest(f"{what} is not UTF-8") from None
