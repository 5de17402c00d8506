"""Selects a slot through `autoboot.txt`, which the Raspberry Pi's firmware reads from the first partition."""

from __future__ import annotations

import struct
from itertools import product
from typing import Final

from shoal.firmware.blocks import Card
from shoal.firmware.layout import SECTOR, SLOTS, Layout, Slot

# Bytes per sector, sectors per cluster, reserved sectors, FATs, entries of the root directory, sectors per FAT.
_BOOT_SECTOR: Final = struct.Struct("<11xHBHBH3xH")
_ENTRY: Final = struct.Struct("<11s15xHI")  # name, first cluster, size
_FIRST_CLUSTER: Final = 2
_DAMAGED: Final = (
    "autoboot.txt is missing, damaged or edited: follow 'Replace a worn card' in `shoal manual operate/cards`"
)


def autoboot_file(layout: Layout, preferred: Slot, tried: Slot) -> bytes:
    """Return the content of `autoboot.txt`. The content always has the same length, and fits into one sector."""
    return (
        f"[all]\ntryboot_a_b=1\nboot_partition={layout.boot(preferred).number}\n"
        f"[tryboot]\nboot_partition={layout.boot(tried).number}\n"
    ).encode()


class TrybootSelector:
    """A `SlotSelector` that overwrites the single sector of `autoboot.txt`, leaving the FAT metadata untouched.

    The partition must not be mounted. For a trial boot, pass the result of `try_once` to the reboot call.
    """

    def __init__(self, card: Card, layout: Layout) -> None:
        self._card = card
        self._layout = layout
        self._size = len(autoboot_file(layout, "A", "A"))

    def preferred(self) -> Slot:
        content = self._read(self._locate(), self._size)
        for preferred, tried in product(SLOTS, SLOTS):
            if content == autoboot_file(self._layout, preferred, tried):
                return preferred
        raise OSError(_DAMAGED)

    def disable(self, slot: Slot) -> None:
        preferred = self.preferred()
        if slot == preferred:
            raise ValueError(
                f"cannot disable slot {slot} while it is the preferred boot slot: confirm the other slot first"
            )
        self._write(preferred, preferred)

    def try_once(self, slot: Slot) -> str:
        self._write(self.preferred(), slot)
        return "0 tryboot"

    def confirm(self, slot: Slot) -> None:
        self._write(slot, slot)

    def _write(self, preferred: Slot, tried: Slot) -> None:
        # Write even if the file seems up to date: after a failed write, the page cache may differ from the card.
        self._card.write(self._locate(), autoboot_file(self._layout, preferred, tried).ljust(SECTOR, b"\0"))

    def _locate(self) -> int:
        """Return the offset of `autoboot.txt` on the card, by looking it up in the FAT16 root directory."""
        partition = self._layout.partitions["bootloader"]
        sector, per_cluster, reserved, fats, entries, per_fat = _BOOT_SECTOR.unpack(
            self._read(partition.offset, _BOOT_SECTOR.size)
        )
        directory_size = entries * _ENTRY.size
        if sector != SECTOR or per_cluster == 0 or directory_size % SECTOR:
            raise OSError(_DAMAGED)
        directory = partition.offset + (reserved + fats * per_fat) * SECTOR
        for name, cluster, size in _ENTRY.iter_unpack(self._read(directory, directory_size)):
            if name[0] == 0:  # the end of the directory
                break
            if name == b"AUTOBOOTTXT" and size == self._size and cluster >= _FIRST_CLUSTER:
                offset: int = directory + directory_size + (cluster - _FIRST_CLUSTER) * per_cluster * SECTOR
                if offset < partition.offset + partition.size:
                    return offset
        raise OSError(_DAMAGED)

    def _read(self, offset: int, size: int) -> bytes:
        content = self._card.read(offset, size)
        if len(content) != size:
            raise OSError(_DAMAGED)
        return content
