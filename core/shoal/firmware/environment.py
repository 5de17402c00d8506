"""The U-Boot environment format: a CRC-32, then `name=value` entries that each end with a zero byte.

The boot script reads two variables. `BOOT_ORDER` lists the slots that are known to work, the preferred one first.
`BOOT_TRY` names a slot to boot once; the script removes this variable before it boots that slot.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Final

_CHECKSUM_BYTES: Final = 4


def encode_environment(variables: Mapping[str, str], size: int) -> bytes:
    """A block of `size` bytes with these variables. Raises ValueError if they do not fit."""
    entries = b"".join(f"{name}={value}\0".encode() for name, value in sorted(variables.items()))
    if len(entries) >= size - _CHECKSUM_BYTES:
        raise ValueError(f"the variables do not fit into {size} bytes")
    content = entries.ljust(size - _CHECKSUM_BYTES, b"\0")
    return zlib.crc32(content).to_bytes(_CHECKSUM_BYTES, "little") + content


def decode_environment(block: bytes) -> dict[str, str] | None:
    """Return the variables in a block, or None if the block is damaged."""
    content = block[_CHECKSUM_BYTES:]
    if not content or zlib.crc32(content) != int.from_bytes(block[:_CHECKSUM_BYTES], "little"):
        return None
    entries = (b"\0" + content).partition(b"\0\0")[0].decode(errors="replace").split("\0")
    return dict(entry.split("=", 1) for entry in entries if "=" in entry)
