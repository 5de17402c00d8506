"""Reads and writes the reserved areas ("blocks") of an SD card that lie outside its partitions.

A record in a block has four parts: the marker `SHOALBLK`, a length, a CRC-32, and JSON text. The length and the CRC-32
are 32-bit little-endian numbers.
"""

from __future__ import annotations

import os
import struct
import zlib
from pathlib import Path
from typing import Final, Protocol, TypeVar

import msgspec

from shoal.base.portable.files import sync_all
from shoal.firmware.layout import Block

T = TypeVar("T")

FIRST_BOOT: Final = b"shoal: the data partition of this card has not been formatted yet\n"
"""The marker at the start of a new image's `first-boot` block.

A board formats its data partition only if this marker is present.
"""

_MAGIC: Final = b"SHOALBLK"
_HEADER: Final = struct.Struct("<8sII")


class Card(Protocol):
    """A memory card, or an image of one. All methods do blocking I/O and may raise OSError."""

    def read(self, offset: int, size: int) -> bytes:
        """Return `size` bytes at `offset`, or fewer at the end of the card."""

    def write(self, offset: int, content: bytes) -> None:
        """Write durably."""


class CardFile:
    """Reads and writes an SD card through its block device, or an image file of a card."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def read(self, offset: int, size: int) -> bytes:
        with self.path.open("rb") as file:
            file.seek(offset)
            return file.read(size)

    def write(self, offset: int, content: bytes) -> None:
        with self.path.open("r+b") as file:
            file.seek(offset)
            file.write(content)
            file.flush()
            sync_all(file.fileno())

    def size(self) -> int:
        """The size in bytes."""
        with self.path.open("rb") as file:
            return file.seek(0, os.SEEK_END)


def encode_record(value: msgspec.Struct, block: Block) -> bytes:
    """Encode `value` as a record, padded to the size of `block`. Raises ValueError if the record does not fit."""
    text = msgspec.json.encode(value)
    record = _HEADER.pack(_MAGIC, len(text), zlib.crc32(text)) + text
    if len(record) > block.size:
        raise ValueError(
            f"the record has {len(record):,} bytes, but its block on the card holds only {block.size:,}"
        )
    return record.ljust(block.size, b"\0")


def read_record(card: Card, block: Block, shape: type[T]) -> T | None:
    """Return the record in a block, or None if there is none. Raises ValueError for a damaged record, and OSError."""
    content = card.read(block.offset, block.size)
    if len(content) < _HEADER.size or not content.startswith(_MAGIC):
        return None
    _, length, checksum = _HEADER.unpack_from(content)
    text = content[_HEADER.size :][:length]
    if len(text) != length or zlib.crc32(text) != checksum:
        raise ValueError("its checksum is wrong")
    try:
        return msgspec.json.decode(text, type=shape)
    except RecursionError as error:
        raise ValueError("it is nested too deeply") from error


def erase(card: Card, block: Block) -> None:
    """Overwrite a block with zeros. Raises OSError."""
    card.write(block.offset, bytes(block.size))
