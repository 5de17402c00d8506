"""The format of a round: the log entries that follow another backup. This module does no I/O.

    "SHOALRND", history           8 bytes, 16 hexadecimal digits
    "SBLK", length, sum, block    4 bytes, u32, 8 bytes of the block's SHA-256, LZ4 of a msgpack list of entries
    ...
    "SHISTORY", index, history    8 bytes, u64, 16 hexadecimal digits: the history id of the store of that entry
    ...
    "SPROTECT", flag              8 bytes, u8: whether the node asked for a token
    "SMEMBERS", number            8 bytes, u32: how many members the cluster had after the last entry
    digest                        32 bytes: SHA-256 of everything before

An entry is `[kind, index, term, payload]`. Each block can be found and checked alone, so damage costs only its block.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Final, NamedTuple

import lz4.block
import msgspec

from shoal.errors import StorageError
from shoal.raft.log import Kind
from shoal.storage.journal.segment import Record
from shoal.storage.transfer.backup_file import DIGEST_BYTES

MAGIC: Final = b"SHOALRND"
_HEAD_BYTES: Final = len(MAGIC) + 16
_BLOCK_MAGIC: Final = b"SBLK"
_BLOCK: Final = struct.Struct("<4sI8s")
_BLOCK_BYTES: Final = 64 * 1024
# The number of members tells a restore whether the backup comes from a cluster. Release 0.6 does not write it, and
# skips it when reading, as it skips anything that is not an intact block.
_MEMBERS_MAGIC: Final = b"SMEMBERS"
_MEMBERS: Final = struct.Struct("<8sI")
# Releases up to 0.9 skip these in the same way.
_HISTORY_MAGIC: Final = b"SHISTORY"
_HISTORY: Final = struct.Struct("<8sQ16s")
# Releases up to 0.10 skip this in the same way.
_PROTECTION_MAGIC: Final = b"SPROTECT"

Entry = tuple[Kind, int, int, bytes]


class Round(NamedTuple):
    """The content of an intact round, which has at least one entry."""

    history: str
    records: list[Record]


def encode_round(
    history: str,
    entries: Iterable[Entry],
    members: int = 0,
    histories: Mapping[int, str] | None = None,
    *,
    needs_token: bool = False,
) -> bytes:
    """Return the file that holds `entries`. `histories` is what `histories_in` returns."""
    blocks: list[list[Entry]] = []
    size = _BLOCK_BYTES
    for entry in entries:
        if size >= _BLOCK_BYTES:
            blocks.append([])
            size = 0
        blocks[-1].append(entry)
        size += len(entry[-1])
    parts = [MAGIC, history.encode()]
    for block in blocks:
        packed = lz4.block.compress(msgspec.msgpack.encode(block))
        # Packing cuts the digest to its first 8 bytes.
        parts += _BLOCK.pack(_BLOCK_MAGIC, len(packed), sha256(packed).digest()), packed
    parts += (
        _HISTORY.pack(_HISTORY_MAGIC, index, each.encode()) for index, each in (histories or {}).items()
    )
    parts.append(_PROTECTION_MAGIC + bytes([needs_token]))
    content = b"".join((*parts, _MEMBERS.pack(_MEMBERS_MAGIC, members)))
    return content + sha256(content).digest()


def decode_round(content: bytes, name: str) -> Round:
    """Decode the file called `name`. Raises StorageError if it is damaged."""
    if content.startswith(MAGIC) and sha256(content[:-DIGEST_BYTES]).digest() == content[-DIGEST_BYTES:]:
        records = list(readable_records(content))
        if records and all(each.index == index for index, each in enumerate(records, records[0].index)):
            return Round(content[len(MAGIC) : _HEAD_BYTES].decode("ascii", "replace"), records)
    raise StorageError(f"{name} is damaged, or was not copied completely. Use another copy of it")


def members_in(content: bytes) -> int:
    """Return the number of members that an intact round states, or 0 for a round of an earlier release."""
    magic, members = _MEMBERS.unpack_from(content, -DIGEST_BYTES - _MEMBERS.size)
    return int(members) if magic == _MEMBERS_MAGIC else 0


def histories_in(content: bytes) -> dict[int, str]:
    """Return the history ids that an intact round states, by the index of the entry that created the store."""
    return _after_blocks(content)[0]


def needs_token_in(content: bytes) -> bool | None:
    """Return whether the node of an intact round asked for a token, or None for a round of an earlier release."""
    rest = _after_blocks(content)[1]
    return not rest.startswith(_PROTECTION_MAGIC + b"\0") if rest.startswith(_PROTECTION_MAGIC) else None


def _after_blocks(content: bytes) -> tuple[dict[int, str], bytes]:
    """Return the history ids that follow the blocks, and the bytes after those."""
    at = _HEAD_BYTES
    while content.startswith(_BLOCK_MAGIC, at):
        at += _BLOCK.size + _BLOCK.unpack_from(content, at)[1]
    histories = {}
    while content.startswith(_HISTORY_MAGIC, at):
        _, index, history = _HISTORY.unpack_from(content, at)
        histories[index] = history.decode("ascii", "replace")
        at += _HISTORY.size
    return histories, content[at:]


def readable_records(content: bytes) -> Iterator[Record]:
    """Yield the entries of all blocks that are intact."""
    at = _HEAD_BYTES
    while 0 <= at <= len(content) - _BLOCK.size:
        _, length, checksum = _BLOCK.unpack_from(content, at)
        packed = content[at + _BLOCK.size : at + _BLOCK.size + length]
        if not sha256(packed).digest().startswith(checksum):
            # This is a damaged block, whose length cannot be trusted, or what follows the last block. If no further
            # block is found, the result of -1 ends the loop.
            at = content.find(_BLOCK_MAGIC, at + 1)
            continue
        with suppress(lz4.block.LZ4BlockError, ValueError):  # the caller sees which entries are missing
            for entry in msgspec.msgpack.decode(lz4.block.decompress(packed), type=list[Entry]):
                # The zeros fill the fields that have a meaning only within a journal segment.
                yield Record(*entry, 0, 0, 0, 0)
        at += _BLOCK.size + length
