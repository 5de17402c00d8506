"""Determines which disks may be overwritten, from /sys and /proc below `root`. Any function may raise OSError."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final, NamedTuple

from shoal.base.amounts import format_size
from shoal.base.portable.files import device_numbers
from shoal.firmware.layout import SECTOR

_LARGE_BYTES: Final = 256 * 2**30
_SYSTEM: Final = {"/", "/boot", "/boot/efi", "/boot/firmware", "/home", "/usr", "/var"}
"""The mount points that show that a disk holds this computer's operating system."""


class Disk(NamedTuple):
    """A block device. `refusal` says why it must not be written, and `doubt` says why it might not be an SD card."""

    device: str
    model: str
    serial: str
    size: int
    refusal: str | None
    doubt: str | None

    def __str__(self) -> str:
        return f"{self.device} ({self.model}, serial {self.serial}, {format_size(self.size)})"


def writable_disks(root: Path) -> list[Disk]:
    """The disks that may be written."""
    disks = [_describe(root, entry.resolve()) for entry in sorted(root.glob("sys/block/*"))]
    return [disk for disk in disks if disk.refusal is None]


def find_disk(root: Path, number: int) -> Disk:
    """Return the disk with the device number `number`. Unlike a path, the number identifies a disk uniquely."""
    return _describe(root, (root / f"sys/dev/block/{device_numbers(number)}").resolve(strict=True))


def backing_files(root: Path) -> set[str]:
    """The files and devices that loop devices are attached to."""
    return {_text(file) for file in root.glob("sys/block/*/loop/backing_file")}


def _describe(root: Path, entry: Path) -> Disk:
    size = int(_text(entry / "size") or 0) * SECTOR
    doubt = None
    if _text(entry / "removable") != "1":
        doubt = "is a fixed disk or a built-in card reader"
    elif size > _LARGE_BYTES:
        doubt = "is larger than most cards"
    model = " ".join(filter(None, (_text(entry / "device" / name) for name in ("vendor", "model", "name"))))
    # For a USB card reader, the serial number is several directories above the disk in /sys.
    places = [entry, entry / "device", *(each for each in entry.parents if each.is_relative_to(root / "sys"))]
    serial = next(filter(None, (_text(place / "serial") for place in places)), "unknown")
    refusal = _unsuitable(entry, size) or _in_use(root, entry)
    return Disk(f"/dev/{entry.name}", model or "unknown model", serial, size, refusal, doubt)


def _unsuitable(entry: Path, size: int) -> str | None:
    if (entry / "partition").exists():
        return f"is a partition: name the whole disk, /dev/{entry.parent.name}"
    if re.fullmatch(r"(dm-|md|z?ram|sr|nbd|zd|mtdblock|mmcblk\d+(boot|gp))\d+", entry.name):
        return "is not a whole disk: `shoal flash` lists what can be written"
    if size == 0:
        return "has no card in it: insert one"
    if _text(entry / "ro") == "1":
        return "is write-protected: move the lock switch of the card"
    if _text(entry / "queue/logical_block_size") != str(SECTOR):
        return f"does not have sectors of {SECTOR} bytes, which the image needs: use an SD card"
    return None


def _in_use(root: Path, entry: Path) -> str | None:
    parts = [entry, *(file.parent for file in entry.glob("*/partition"))]
    numbers = {_text(part / "dev") for part in parts}
    names = {f"/dev/{part.name}" for part in parts}
    # Field 2 of a line is the device number, field 4 the mount point, and the last but one the device's name.
    mounts = [
        line.split(" ")
        for line in os.fsdecode((root / "proc/self/mountinfo").read_bytes()).split("\n")
        if line
    ]
    # Match mounts by both device number and name. The number alone misses Btrfs, which reports a virtual device number.
    # The name alone misses a root file system that is listed as /dev/root.
    places = [fields[4] for fields in mounts if fields[2] in numbers or fields[-2] in names]
    if _SYSTEM.intersection(places):
        return "holds this computer's operating system: `shoal flash` lists what can be written"
    if places:
        return f"is mounted at {', '.join(places)}: if it is the right card, unmount it with `umount`"
    if names.intersection(_text(root / "proc/swaps").split()):
        return "is used as swap space: choose another disk"
    if holders := [holder.name for part in parts for holder in part.glob("holders/*")]:
        return f"is part of {holders[0]} (LVM, RAID or encryption): choose another disk"
    if names & backing_files(root):
        return "is used by a loop device: detach the loop device with `losetup -d`"
    return None


def _text(file: Path) -> str:
    """Return a file's text, or "" if the file is missing. Which files exist in /sys depends on the driver."""
    return os.fsdecode(file.read_bytes()).strip() if file.is_file() else ""
