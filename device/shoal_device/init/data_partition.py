"""Grows and formats the data partition at the first boot, and checks and mounts it at every boot."""

from __future__ import annotations

import os
import struct
from pathlib import Path
from typing import Final, Protocol

from shoal.firmware.blocks import FIRST_BOOT, Card, erase
from shoal.firmware.layout import ERASE_BLOCK, EXTENDED_PARTITION, MIB, SECTOR, Layout, Partition
from shoal.firmware.status import DataState

FULL_BELOW: Final = 48 * MIB
"""The partition counts as full when it has less free space than this.

The store keeps 32 MiB in reserve, and frees it when the card fills up. This threshold is higher, so that the card still
counts as full after those 32 MiB are freed.
"""

_TABLE: Final = 446
"""The offset of the four partition entries in the sector of a partition table."""
_ENTRY: Final = struct.Struct("<8sII")  # flags and type, first sector, number of sectors
_MBR_LIMIT: Final = 2**32 * SECTOR - ERASE_BLOCK
"""An MBR counts sectors in 32 bits, so the part of a card beyond this size stays unused."""
_FSCK_UNCORRECTED: Final = 4
"""A lower exit code of e2fsck means that it found no errors, or has corrected them all."""


class Kernel(Protocol):
    """The operating system calls that are needed to prepare the partition."""

    def run(self, *command: str) -> int:
        """Run a program, and return its exit code."""

    def resize_partition(self, partition: Partition, size: int) -> None:
        """Notify the kernel of the new size of a partition. Raises OSError."""


def format_once(card: Card, card_size: int, layout: Layout, kernel: Kernel) -> bool:
    """Grow and format the data partition on the first boot only. Returns whether it did so. Raises OSError.

    The partition is formatted only if the card's `first-boot` block holds its marker. A partition that fails to mount
    is never reformatted, because it may still contain events.
    """
    permission = layout.blocks["first-boot"]
    if card.read(permission.offset, len(FIRST_BOOT)) != FIRST_BOOT:
        return False
    kernel.resize_partition(layout.data, grow(card, card_size, layout.data))
    # Limit the number of inodes, and initialise their tables now. With lazy initialisation, the kernel would keep
    # writing to a large card for a long time.
    options = "-q -F -t ext4 -b 4096 -m 1 -N 131072 -J size=16 -E nodiscard,lazy_itable_init=0"
    if kernel.run("/sbin/mke2fs", *options.split(), layout.data.device) != 0:
        raise OSError("mke2fs failed")
    erase(card, permission)
    return True


def grow(card: Card, card_size: int, data: Partition) -> int:
    """Extend the last partition to the end of the card, and return its size. Safe to repeat. Raises OSError."""
    end = min(card_size, _MBR_LIMIT) // ERASE_BLOCK * ERASE_BLOCK
    if end < data.offset + data.size:
        raise OSError("the card is smaller than its image")
    # Follow the chain of logical partitions, each of which has its own table. Entry 0 locates the partition, relative
    # to that table. Entry 1 locates the next table, relative to the extended partition.
    extended = table = _first_sector(card, 0, EXTENDED_PARTITION - 1)
    for _ in range(data.number - EXTENDED_PARTITION - 1):
        table = extended + _first_sector(card, table, 1)
    if (table + _first_sector(card, table, 0)) * SECTOR != data.offset:
        raise OSError("the partition table does not match the image")
    # Grow the extended partition before the logical one inside it, so that a power cut in between leaves a valid table.
    _set_end(card, 0, EXTENDED_PARTITION - 1, end // SECTOR)
    _set_end(card, table, 0, end // SECTOR)
    return end - data.offset


def mount(data: Partition, directory: Path, kernel: Kernel) -> None:
    """Check and mount the partition, read-only if it is damaged or unwritable. See `state_of` for the outcome."""
    command = ("mount", "-t", "ext4", data.device, str(directory), "-o")
    intact = 0 <= kernel.run("/sbin/e2fsck", "-p", data.device) < _FSCK_UNCORRECTED
    if not intact or kernel.run(*command, "noatime,nosuid,nodev,errors=remount-ro") != 0:
        # Without `noload`, even a read-only mount would write to the card, to replay ext4's journal.
        kernel.run(*command, "ro,noload,nosuid,nodev")


def state_of(directory: Path) -> DataState:
    """The state of the file system that is mounted at `directory`."""
    if not directory.is_mount():
        return "missing"
    found = os.statvfs(directory)
    if found.f_flag & os.ST_RDONLY:
        return "read-only"
    return "full" if found.f_bavail * found.f_frsize < FULL_BELOW else "ok"


def _first_sector(card: Card, table: int, index: int) -> int:
    """Return the start that entry `index` records, in the partition table at sector number `table`."""
    sector = card.read(table * SECTOR, SECTOR)
    if sector[510:] != b"\x55\xaa":
        raise OSError("the partition table is damaged")
    return int(_ENTRY.unpack_from(sector, _TABLE + index * _ENTRY.size)[1])


def _set_end(card: Card, table: int, index: int, end: int) -> None:
    sector = bytearray(card.read(table * SECTOR, SECTOR))
    at = _TABLE + index * _ENTRY.size
    flags, first, _ = _ENTRY.unpack_from(sector, at)
    _ENTRY.pack_into(sector, at, flags, first, end - table - first)
    card.write(table * SECTOR, bytes(sector))
