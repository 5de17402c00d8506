"""Finds the volumes of USB disks, without mounting them. A volume is a partition, or a disk that has none."""

from __future__ import annotations

import hashlib
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from shoal.firmware.device import FileSystem, UsbDisk
from shoal_device.paths import BoardPaths

_SECTOR_BYTES: Final = 512
_HEAD_BYTES: Final = 2048
_SIGNATURES: Final[tuple[tuple[FileSystem, int, bytes, slice], ...]] = (
    ("exfat", 3, b"EXFAT   ", slice(100, 104)),
    ("vfat", 82, b"FAT32", slice(67, 71)),
    ("vfat", 54, b"FAT", slice(39, 43)),
    ("ext4", 1080, b"\x53\xef", slice(1128, 1144)),
)
"""For each file system: the offset of its signature, that signature, and the place of its UUID."""


class Volume(NamedTuple):
    """What the kernel knows of a volume. `sequence` changes whenever a disk is plugged in, even under its old name."""

    device: Path
    sequence: str
    model: str
    hardware: str
    size_bytes: int


def attached(paths: BoardPaths) -> list[Volume]:
    """Return the volumes that are plugged in. This reads no disk, so a sleeping one stays asleep."""
    found = []
    for disk in sorted(paths.root.glob("sys/block/sd*")):
        usb = next((each for each in disk.resolve().parents if (each / "idVendor").exists()), None)
        if usb is None or disk.name == paths.card.resolve().name:
            continue
        model = f"{_attribute(usb, 'manufacturer')} {_attribute(usb, 'product')}".strip()
        hardware = ":".join(_attribute(usb, name) for name in ("idVendor", "idProduct", "serial"))
        for part in sorted(disk.glob(f"{disk.name}*")) or [disk]:
            if size := int(_attribute(part, "size") or 0) * _SECTOR_BYTES:  # an empty card reader has none
                device = paths.root / "dev" / part.name
                found.append(Volume(device, _attribute(disk, "diskseq"), model, hardware, size))
    return found


def _attribute(directory: Path, name: str) -> str:
    try:
        return (directory / name).read_text("utf-8", "replace").strip()
    except OSError:  # cheap sticks lack some attributes, and any disk may be pulled at this moment
        return ""


def describe(volume: Volume) -> UsbDisk:
    """Read the volume's first sectors. Its id depends on the hardware and on the UUID, but not on the port."""
    head = b""
    # A broken disk is listed without a file system, and must not hide the others.
    with suppress(OSError), volume.device.open("rb") as device:
        head = device.read(_HEAD_BYTES)
    known = (
        (kind, head[uuid]) for kind, at, signature, uuid in _SIGNATURES if head.startswith(signature, at)
    )
    file_system, uuid = next(known, (None, b""))
    digest = hashlib.sha256(uuid + volume.hardware.encode()).hexdigest()
    return UsbDisk(digest[:12], volume.model, volume.size_bytes, file_system)
