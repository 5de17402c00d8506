"""UF2 files, which a board such as the Pico installs when they are copied to its USB drive."""

from __future__ import annotations

import re
import struct
from pathlib import Path
from typing import Final

from shoal.base.portable.files import sync_all
from shoal_host.terminal.exits import USAGE, Failure

MAGIC: Final = b"UF2\nWQ]\x9e"
RP2040: Final = 0xE48BFF56
RP2350_ABSOLUTE: Final = 0xE48BFF57

_BLOCK: Final = struct.Struct("<8s6I476sI")
"""A UF2 block: start magic, flags, address, data length, block number, block count, chip family, data, end magic."""
_END_MAGIC: Final = 0x0AB16F30
_HAS_FAMILY: Final = 0x2000
_PAGE_BYTES: Final = 256
_FAMILIES: Final = {"RPI-RP2": {RP2040}, "RP2350": set(range(RP2350_ABSOLUTE, 0xE48BFF5C))}
"""Maps the Board-ID in a boot drive's INFO_UF2.TXT to the UF2 family ids that its boot loader accepts."""


def encode(content: bytes, address: int, family: int) -> bytes:
    """Return a UF2 file that writes `content` to the flash at `address`."""
    starts = range(0, len(content), _PAGE_BYTES)
    blocks = []
    for number, start in enumerate(starts):
        header = (MAGIC, _HAS_FAMILY, address + start, _PAGE_BYTES, number, len(starts), family)
        blocks.append(_BLOCK.pack(*header, content[start : start + _PAGE_BYTES], _END_MAGIC))
    return b"".join(blocks)


def families(content: bytes) -> set[int]:
    """Return the chip families that a UF2 file targets. Raises Failure if the file is damaged or truncated."""
    damaged = Failure("the UF2 file is damaged or incomplete: download it again", USAGE)
    if len(content) % _BLOCK.size:
        raise damaged
    found = set()
    complete = False
    for magic, _, _, length, number, total, family, data, end in _BLOCK.iter_unpack(content):
        if (magic, end) != (MAGIC, _END_MAGIC) or length > len(data):
            raise damaged
        found.add(family)
        complete = number == total - 1
    if not complete:
        raise damaged
    return found


def copy_to_drive(content: bytes, drive: Path) -> str:
    """Validate the UF2 file `content`, copy it to `drive`, and return the Board-ID. Raises Failure, OSError."""
    found = families(content)
    board = _board_id(drive)
    if board in _FAMILIES and not found & _FAMILIES[board]:
        raise Failure(
            f"the file is for another chip, not for this {board}: download the file for your board", USAGE
        )
    with (drive / "firmware.uf2").open("wb") as file:
        file.write(content)
        file.flush()
        try:
            sync_all(file.fileno())
        except OSError as error:
            raise Failure(
                f"{drive} did not confirm the copy ({error.strerror}). The board may just have restarted early: "
                "it has the firmware if `shoal mp list` shows its port"
            ) from error
    return board


def _board_id(drive: Path) -> str:
    info = drive / "INFO_UF2.TXT"
    if info.is_file() and (found := re.search(r"Board-ID: *(\S+)", info.read_text("ascii", "replace"))):
        return found[1]
    raise Failure(
        f"{drive} is not a board's drive: hold BOOTSEL while you plug the board in, and pass the drive that appears",
        USAGE,
    )
