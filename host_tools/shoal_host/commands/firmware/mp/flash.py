"""`shoal mp flash`: install MicroPython on a microcontroller."""

from __future__ import annotations

import hashlib
from pathlib import Path

import click

from shoal_host.arguments.options import examples, json_option
from shoal_host.commands.firmware.mp.options import port_option
from shoal_host.mp import esp, uf2
from shoal_host.mp.images import MAX_FLASH_BYTES
from shoal_host.terminal.exits import DAMAGED, USAGE, Failure
from shoal_host.terminal.output import print_result
from shoal_host.terminal.progress import steps


@click.command(
    epilog=examples(
        "shoal mp flash ESP32_GENERIC.bin --port /dev/ttyUSB0 --erase",
        "shoal mp flash RPI_PICO_W.uf2 --drive /media/me/RPI-RP2",
    )
)
@click.argument("firmware", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@port_option
@click.option(
    "--drive",
    type=click.Path(file_okay=False, path_type=Path),
    help="Where the USB drive of a Pico is mounted.",
)
@click.option("--erase", is_flag=True, help="Erase an ESP32 first, including its key and its unsent events.")
@click.option("--sha256", metavar="HEX", help="Refuse the file unless it has this SHA-256.")
@json_option
def flash(
    firmware: Path, *, port: Path | None, drive: Path | None, erase: bool, sha256: str | None, as_json: bool
) -> None:
    """Install MicroPython on an ESP32 or a Pico.

    FIRMWARE is the file for your board from https://micropython.org/download. A .bin file for an ESP32 needs --port and
    shoal's `esp` extra. A .uf2 file needs --drive: hold BOOTSEL while you plug the board in, and its drive appears.
    """
    content = _read_firmware(firmware)
    digest = hashlib.sha256(content).hexdigest()
    if sha256 is not None and sha256.lower() != digest:
        raise Failure(
            f"the SHA-256 of {firmware} is {digest}: check --sha256, or download the file again", DAMAGED
        )
    if content.startswith(uf2.MAGIC):
        if drive is None or port or erase:
            raise click.UsageError("a UF2 file needs --drive, and takes neither --port nor --erase")
        with steps(quiet=as_json) as step:
            step("copying the firmware")
            board = uf2.copy_to_drive(content, drive)
    else:
        if port is None or drive:
            raise click.UsageError("firmware for an ESP32 needs --port, and takes no --drive")
        chip = esp.chip_of(content)
        esp.write_firmware(firmware, chip, port, erase=erase, quiet=as_json)
        board = chip.name
    text = f"wrote {firmware} to the {board}, SHA-256 {digest}"
    print_result({"board": board, "bytes": len(content), "sha256": digest}, text, as_json=as_json)


def _read_firmware(path: Path) -> bytes:
    with path.open("rb") as file:
        content = file.read(MAX_FLASH_BYTES + 1)
    if len(content) > MAX_FLASH_BYTES or not content.startswith((uf2.MAGIC, esp.MAGIC)):
        raise Failure(
            f"{path} is not firmware: get a .bin or .uf2 file from https://micropython.org/download", USAGE
        )
    return content
