"""Reads hardware serial numbers, so that a node notices when its SD card is moved to another board.

No serial numbers are reported in a container, because a container's volume may move to any machine. Some machines have
no serial numbers at all. Every call blocks for a short time.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

SERIALS_MAX: Final = 8
DIGEST_BYTES: Final = 16
_FIRST_PID_NAMESPACE: Final = "pid:[4026531836]"
"""The name of the initial PID namespace, which is outside all containers."""
_PLACEHOLDER_UUID: Final = "03000200-0400-0500-0006-000700080009"
"""A default UUID that manufacturers often forget to replace."""
_LOCAL_BIT: Final = 0x02
"""This bit of a MAC address's first byte is set if the address was assigned locally, and not by the manufacturer."""


def read_serials(root: Path = Path("/")) -> tuple[str, ...]:
    """Return the board's serial number or the PC's UUID, and the MAC addresses of the built-in interfaces.

    One matching value is enough to recognise the machine later, even if its network card was replaced.
    """
    if _is_container(root):
        return ()
    found = [_read(root / "proc/device-tree/serial-number"), _read(root / "sys/class/dmi/id/product_uuid")]
    # A value of one repeated digit, such as all zeros, identifies no machine.
    known = [text for text in found if len(set(text) - {"-"}) > 1 and text != _PLACEHOLDER_UUID]
    return (*known, *_permanent_addresses(root))[:SERIALS_MAX]


def digests(serials: Sequence[str], key: bytes) -> tuple[bytes, ...]:
    """Return hashes of `serials`, keyed with `key`. Peers are sent these hashes instead of the serial numbers."""
    return tuple(
        hashlib.blake2b(serial.encode(), key=key, digest_size=DIGEST_BYTES).digest() for serial in serials
    )


def _is_container(root: Path) -> bool:
    if any((root / name).exists() for name in (".dockerenv", "run/.containerenv")):
        return True
    try:
        return str((root / "proc/self/ns/pid").readlink()) != _FIRST_PID_NAMESPACE
    except OSError:  # a kernel without namespaces has no containers
        return False


def _permanent_addresses(root: Path) -> list[str]:
    """Return the factory MAC addresses of the built-in (not virtual or USB) interfaces.

    Returns an empty list if any of them has a changed address, as laptops often do for Wi-Fi. The remaining addresses
    would be unreliable: they might belong to a docking station, not to this machine.
    """
    try:
        devices = [(each, each / "device") for each in (root / "sys/class/net").iterdir()]
    except OSError:
        return []
    built_in = [each for each, device in devices if device.exists() and "/usb" not in str(device.resolve())]
    if any(_read(interface / "addr_assign_type") != "0" for interface in built_in):
        return []
    return sorted(filter(_is_factory_address, (_read(interface / "address") for interface in built_in)))


def _is_factory_address(address: str) -> bool:
    first, _, rest = address.partition(":")
    return bool(rest.strip("0:")) and not int(first, 16) & _LOCAL_BIT


def _read(path: Path) -> str:
    """The text of a kernel file; empty if the file is missing or only root may read it."""
    try:
        return path.read_bytes()[:100].decode("ascii", "replace").strip("\0\n ").lower()
    except OSError:
        return ""
