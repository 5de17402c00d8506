"""Writes MicroPython to an ESP32. esptool is under the GPL, so it is optional and runs as its own process."""

from __future__ import annotations

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple

from shoal_host.mp.serial_device import check_port
from shoal_host.terminal.exits import USAGE, Failure

MAGIC: Final = b"\xe9"
_PARTITION_TABLE_OFFSET: Final = 0x8000
_PARTITION_MAGIC: Final = b"\xaa\x50"


class Chip(NamedTuple):
    """A chip's name in esptool, and the flash offset from which the chip boots."""

    name: str
    offset: int


CHIPS: Final = {
    0: Chip("esp32", 0x1000),
    2: Chip("esp32s2", 0x1000),
    5: Chip("esp32c3", 0),
    9: Chip("esp32s3", 0),
    12: Chip("esp32c2", 0),
    13: Chip("esp32c6", 0),
    18: Chip("esp32p4", 0x2000),
    23: Chip("esp32c5", 0x2000),
}
"""Maps the chip id in a firmware's header to the chip."""


def chip_of(firmware: bytes) -> Chip:
    """Return the chip that `firmware` was built for.

    Raises Failure if the chip is unknown, or if the firmware has no partition table and so cannot boot.
    """
    chip = CHIPS.get(int.from_bytes(firmware[12:14], "little"))
    if chip is None:
        known = ", ".join(chip.name for chip in CHIPS.values())
        raise Failure(
            f"the firmware is not for a supported chip ({known}): write it with esptool itself", USAGE
        )
    if not firmware.startswith(_PARTITION_MAGIC, _PARTITION_TABLE_OFFSET - chip.offset):
        raise Failure("the firmware has no partition table: download the .bin file, not the .app-bin", USAGE)
    return chip


def esptool_arguments(file: Path, chip: Chip, port: Path, *, erase: bool) -> list[str]:
    """Return the esptool arguments that write `file` via `port`. esptool refuses any chip other than `chip`."""
    connection = ["--chip", chip.name, "--port", str(port), "--baud", "460800"]
    return [
        *connection,
        "write-flash",
        *(["--erase-all"] if erase else []),
        hex(chip.offset),
        str(file.absolute()),
    ]


def write_firmware(file: Path, chip: Chip, port: Path, *, erase: bool, quiet: bool) -> None:
    """Run esptool, which shows its progress on stderr unless `quiet`. Raises Failure."""
    if find_spec("esptool") is None:
        raise ModuleNotFoundError(name="esptool")
    check_port(port)
    done = subprocess.run(
        [sys.executable, "-P", "-m", "esptool", *esptool_arguments(file, chip, port, erase=erase)],
        stdout=subprocess.PIPE if quiet else sys.stderr,
        stderr=subprocess.STDOUT,
        errors="replace",
        check=False,
    )
    if done.returncode:
        raise Failure(
            f"esptool could not write to an {chip.name} on {port}: hold the BOOT button while it connects",
            output=done.stdout,
        )
