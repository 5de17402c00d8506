"""The system calls that only init makes."""

from __future__ import annotations

import ctypes
import fcntl
import os
import struct
import subprocess
from pathlib import Path
from typing import Final

from shoal.firmware.layout import Partition

_BLKPG: Final = 0x1269
_RESIZE_PARTITION: Final = 3
_REBOOT_ON_ARM64: Final = 142
_RESTART_WITH_ARGUMENT: Final = (0xFEE1DEAD, 0x28121969, 0xA1B2C3D4)
_POWER_OFF: Final = 0x4321FEDC


class Linux:
    """Implements `data_partition.Kernel` on a board that booted from `card`."""

    def __init__(self, card: Path) -> None:
        self._card = card

    def run(self, *command: str) -> int:
        return subprocess.call(command, stdin=subprocess.DEVNULL)

    def resize_partition(self, partition: Partition, size: int) -> None:
        # Resize only this partition. The kernel cannot reread the whole table while the root file system is in use.
        entry = ctypes.create_string_buffer(struct.pack("qqi132x", partition.offset, size, partition.number))
        with self._card.open("rb") as card:
            fcntl.ioctl(
                card, _BLKPG, struct.pack("iiiP", _RESIZE_PARTITION, 0, len(entry), ctypes.addressof(entry))
            )


def restart(argument: str) -> None:
    """Reboot at once, passing `argument` to the firmware. A Raspberry Pi needs the argument for tryboot.

    The raw system call is used because the C library's `reboot` takes no such argument.
    """
    os.sync()
    ctypes.CDLL(None).syscall(
        _REBOOT_ON_ARM64, *map(ctypes.c_uint, _RESTART_WITH_ARGUMENT), argument.encode()
    )


def power_off() -> None:
    """Switch the board off at once."""
    os.sync()
    ctypes.CDLL(None).reboot(_POWER_OFF)
