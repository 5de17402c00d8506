"""The binary format of a journal segment, and how damage is classified. This module does no I/O.

A segment is a header block of 4,096 bytes, then records, each starting on a multiple of 8:

    offset  size  field
    0       4     magic "SREC"
    4       4     payload length
    8       8     index           of the entry; 0 for records that are not entries
    16      8     term
    24      8     synced_to       bytes of this segment known durable when the record was written
    32      8     chain           checksum of the record before (of the header, for the first)
    40      8     kind            shoal.raft.log.Kind
    48      8     checksum        xxh3 of the payload, seeded with xxh3 of the 48 bytes above, seeded with the salt
    56      n     payload, padded with zeros to a multiple of 8

The salt is the header's checksum, so a client cannot forge a record inside an event. An invalid record is *corruption*
if the `synced_to` of a later valid record proves that it was once durable. Otherwise it is a *torn tail*.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator

import msgspec

from shoal.accel.hash import xxh3_64
from shoal.raft.log import Configuration, HardState, Kind

MAGIC = b"SHOALSEG"
FORMAT = 1
HEADER_BYTES = 4096
RECORD_MAGIC = b"SREC"
RECORD_HEAD = struct.Struct("<4sIQQQQQ")
_SUM = struct.Struct("<Q")
HEADER_LEAD = struct.Struct("<8sHHIQ")
RECORD_OVERHEAD = RECORD_HEAD.size + _SUM.size
ALIGNMENT = 8


class Identity(msgspec.Struct, frozen=True, array_like=True):
    """Identifies the cluster, node and data directory that wrote a segment. `incarnation` is 128 random bits."""

    cluster_id: str
    node_id: str
    incarnation: bytes


class SegmentHead(msgspec.Struct, frozen=True, array_like=True):
    """The header of a journal segment. `size` is the segment's size in bytes.

    The header holds enough Raft state to open the log without the older segments.
    """

    identity: Identity
    sequence: int
    size: int
    first_index: int
    last_term: int
    chain: int
    hard_state: HardState
    configuration: Configuration
    configuration_index: int


class Record(msgspec.Struct, frozen=True, gc=False):
    """A record read from a segment. It occupies the bytes from `offset` to `end`."""

    kind: Kind
    index: int
    term: int
    payload: bytes
    offset: int
    end: int
    synced_to: int
    checksum: int


class SegmentError(ValueError):
    """The header of a segment is invalid."""


class Scan(msgspec.Struct, frozen=True):
    """The result of scanning a segment: its valid records, where they end, and any damage after them.

    `torn` means that bytes after `end` were written but never made durable. `corrupt_at` is the offset of a record that
    was durable and is now invalid, or None. `salt` seeds the checksums of the segment's records.
    """

    head: SegmentHead
    salt: int
    records: list[Record]
    end: int
    checksum: int
    torn: bool
    corrupt_at: int | None


_KINDS = {kind.value: kind for kind in Kind}
_encode = msgspec.msgpack.encode
_head_decoder = msgspec.msgpack.Decoder(SegmentHead)


def encode_head(head: SegmentHead) -> tuple[bytes, int]:
    """Return the encoded header and its checksum, which seeds the checksums of the segment's records."""
    body = _encode(head)
    checksum = xxh3_64(body)
    lead = HEADER_LEAD.pack(MAGIC, FORMAT, 0, len(body), checksum)
    block = lead + body
    if len(block) > HEADER_BYTES:
        raise SegmentError(f"configuration of {len(body)} bytes does not fit a segment header")
    return block.ljust(HEADER_BYTES, b"\0"), checksum


def decode_head(block: bytes | memoryview) -> tuple[SegmentHead, int]:
    """Decode a header block, and return the header and its checksum. Raises SegmentError if the block is invalid."""
    if len(block) < HEADER_BYTES:
        raise SegmentError("segment is shorter than its header")
    magic, version, _, length, checksum = HEADER_LEAD.unpack_from(block)
    if magic != MAGIC:
        raise SegmentError("not a journal segment")
    if version != FORMAT:
        raise SegmentError(f"segment has format {version}, but this release reads format {FORMAT}")
    body = bytes(block[HEADER_LEAD.size : HEADER_LEAD.size + min(length, HEADER_BYTES)])
    if len(body) != length or xxh3_64(body) != checksum:
        raise SegmentError("segment header is damaged")
    try:
        return _head_decoder.decode(body), checksum
    except msgspec.MsgspecError as error:
        raise SegmentError(f"segment header cannot be decoded: {error}") from error


def record_bytes(payload_length: int) -> int:
    """Return the size on disk of a record whose payload has `payload_length` bytes."""
    return RECORD_OVERHEAD + payload_length + -payload_length % ALIGNMENT


def encode_record(
    kind: Kind, index: int, term: int, payload: bytes, *, synced_to: int, chain: int, salt: int
) -> tuple[bytes, int]:
    """Return the encoded record and its checksum, which becomes the `chain` field of the next record."""
    head = RECORD_HEAD.pack(RECORD_MAGIC, len(payload), index, term, synced_to, chain, kind)
    checksum = xxh3_64(payload, xxh3_64(head, salt))
    padding = b"\0" * (-len(payload) % ALIGNMENT)
    return b"".join((head, _SUM.pack(checksum), payload, padding)), checksum


def _record_at(data: memoryview, offset: int, salt: int) -> tuple[Record, int] | None:
    """Return the record at `offset` and the chain checksum in its header, or None if the record is invalid."""
    if offset + RECORD_OVERHEAD > len(data) or data[offset : offset + 4] != RECORD_MAGIC:
        return None
    _, length, index, term, synced_to, chain, kind = RECORD_HEAD.unpack_from(data, offset)
    end = offset + record_bytes(length)
    if end > len(data) or kind not in _KINDS:
        return None
    (checksum,) = _SUM.unpack_from(data, offset + RECORD_HEAD.size)
    start = offset + RECORD_OVERHEAD
    payload = bytes(data[start : start + length])
    head = bytes(data[offset : offset + RECORD_HEAD.size])
    if xxh3_64(payload, xxh3_64(head, salt)) != checksum:
        return None
    return Record(_KINDS[kind], index, term, payload, offset, end, synced_to, checksum), chain


def valid_records(data: bytes, offset: int, salt: int) -> Iterator[Record]:
    """Yield every record after `offset` that has a valid checksum, even if it does not chain to its predecessor."""
    view = memoryview(data)
    at = data.find(RECORD_MAGIC, offset)
    while at != -1:
        found = _record_at(view, at, salt) if at % ALIGNMENT == 0 else None
        if found is None:
            at = data.find(RECORD_MAGIC, at + 1)
        else:
            yield found[0]
            at = data.find(RECORD_MAGIC, found[0].end)


def chained_records(data: bytes, offset: int, chain: int, salt: int, size: int) -> Iterator[Record]:
    """Yield the records from `offset` on, as long as each is valid and chains to its predecessor.

    `chain` is the checksum of the record before `offset`. `data` may omit the zeros at the end of its `size` bytes.
    """
    view = memoryview(data)
    while True:
        found = _record_at(view, offset, salt)
        if found is None and len(view) < size and view[offset : offset + 4] == RECORD_MAGIC:
            view = memoryview(data.ljust(size, b"\0"))  # Some of the omitted zeros may belong to this record.
            found = _record_at(view, offset, salt)
        if found is None or found[1] != chain:
            return
        record = found[0]
        yield record
        offset = record.end
        chain = record.checksum


def scan(data: bytes, *, last: bool, take: Callable[[Record], object] | None = None) -> Scan:
    """Parse the bytes of a whole segment. `data` may omit the zeros at the end of the file.

    `last` is false if a later segment exists, which proves that all of this segment was durable. Raises SegmentError
    when the header is damaged. With `take`, each record is passed to that function, and the result holds none.
    """
    head, salt = decode_head(memoryview(data)[:HEADER_BYTES])
    records: list[Record] = []
    take = take or records.append
    offset = HEADER_BYTES
    chain = salt
    for record in chained_records(data, offset, chain, salt, head.size):
        take(record)
        offset = record.end
        chain = record.checksum
    # A segment is preallocated with zeros, so any other byte after the last valid record was written.
    written = data.count(0, offset) < len(data) - offset
    if written:
        data = data.ljust(head.size, b"\0")
    proof = any(record.synced_to > offset for record in valid_records(data, offset, salt))
    corrupt = proof or (written and not last)
    return Scan(head, salt, records, offset, chain, written and not corrupt, offset if corrupt else None)


def live_entries(records: Iterable[Record]) -> list[Record]:
    """Return the records that are log entries, except those that a later record replaces."""
    entries: list[Record] = []
    for record in records:
        if not record.kind.is_entry:
            continue
        while entries and entries[-1].index >= record.index:
            entries.pop()
        entries.append(record)
    return entries
