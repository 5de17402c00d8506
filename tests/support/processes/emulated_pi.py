"""Starts the card of a Raspberry Pi in an unmodified QEMU, through the card's own U-Boot and scripts.

QEMU does not run the Pi's firmware, so U-Boot and its device tree are passed in. The devices that QEMU lacks are
disabled in that tree.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from shoal.system.durable import locked
from shoal_host.image.base_system import compile_script
from shoal_host.image.cache import cached, default_cache
from shoal_host.image.device_tree import decode_tree, encode_tree
from shoal_host.image.downloads import unpack_packages
from shoal_host.image.programs import run
from shoal_host.image.sources import recipe
from shoal_host.qemu.machine import bootloader_file
from tests.support.fixtures.firmware import LAYOUT
from tests.support.processes.emulated_board import EmulatedBoard

# The downloaded loader and libraries run QEMU, because this machine's C library may be too old.
_LAUNCHER = """#!/bin/sh
usr=$(dirname "$0")/../tree/usr
export QEMU_MODULE_DIR="$usr/{loader.parent}/qemu"
exec "$usr/{loader}" --library-path "$usr/{loader.parent}" "$usr/bin/qemu-system-aarch64" "$@"
"""
_SCRIPT_HEADER_BYTES = 72


class Model(NamedTuple):
    """QEMU's machine for a board, the board's device tree, and the nodes of that tree that QEMU lacks."""

    machine: str
    tree: str
    lacking: tuple[str, ...]


# QEMU's watchdog resets the board as soon as it is started.
_WATCHDOG = "/soc/watchdog@7e100000"
# On the Pi 4, QEMU's mini UART floods the kernel with interrupts.
_MINI_UART = "/soc/serial@7e215040"
MODELS = {
    "rpi3": Model("raspi3b", "bcm2837-rpi-3-b.dtb", (_WATCHDOG,)),
    "zero2w": Model("raspi3ap", "bcm2837-rpi-zero-2-w.dtb", (_WATCHDOG, "/soc/power")),
    "rpi4": Model(
        "raspi4b",
        "bcm2711-rpi-4-b.dtb",
        (
            _WATCHDOG,
            "/scb/ethernet@7d580000",
            "/scb/pcie@7d500000",
            "/soc/avs-monitor@7d5d2000",
            "/soc/rng@7e104000",
            _MINI_UART,
            # These four serve the HDMI sockets.
            "/soc/clock@7ef00000",
            "/soc/i2c@7ef04500",
            "/soc/i2c@7ef09500",
            "/soc/interrupt-controller@7ef00100",
            # QEMU attaches the card to the radio's controller, and lacks the pin that powers the radio.
            "/wifi-pwrseq",
        ),
    ),
}


def recent_qemu() -> Path:
    """Return a directory for PATH with the QEMU of the image's Debian release. Debian 12's has no Pi 4."""

    def unpack(directory: Path) -> None:
        usr = directory / "tree/usr"
        unpack_packages(recipe().suite, ("qemu-system-arm",), usr.parent)
        loader = next(usr.glob("lib/*-linux-gnu*/ld*.so.*")).relative_to(usr)
        (launcher := directory / "bin/qemu-system-aarch64").parent.mkdir()
        launcher.write_text(_LAUNCHER.format(loader=loader))
        launcher.chmod(0o755)

    with locked(default_cache()):
        return cached(default_cache(), "qemu", (recipe().suite, _LAUNCHER), unpack, keep=1) / "bin"


def power_on_pi(board: EmulatedBoard, model: Model, *arguments: str) -> None:
    """Take what QEMU lacks out of slot A, and start the board."""
    with _in_slot(board.card, model.tree) as file:
        file.write_bytes(_without(model.lacking, file.read_bytes()))
    # The last serial port is the console. The first is the full UART, and the second the mini UART.
    serial = ("-serial", "null")
    if _MINI_UART in model.lacking:
        serial = ()
        with _in_slot(board.card, "kernel.scr") as file:
            script = file.read_bytes()[_SCRIPT_HEADER_BYTES:].decode()
            compile_script(script.replace("console=ttyS1", "console=ttyAMA0"), file)
    u_boot, tree = (bootloader_file(board.card, name) for name in ("u-boot.bin", model.tree))
    files = ("-kernel", u_boot, "-dtb", tree, "-drive", f"if=sd,format=raw,file={board.card.name}")
    board.power_on(["-machine", model.machine, *files, *arguments, *serial])


@contextmanager
def _in_slot(card: Path, name: str) -> Iterator[Path]:
    """Yield a copy of a boot file of slot A, and write it back."""
    slot, copy = f"{card}@@{LAYOUT.boot('A').offset}", card.with_name(f"slot-{name}")
    unchecked = {"MTOOLS_SKIP_CHECK": "1"}
    run("mcopy", "-n", "-i", slot, f"::{name}", copy, env=unchecked)
    yield copy
    run("mcopy", "-o", "-i", slot, copy, f"::{name}", env=unchecked)


def _without(paths: tuple[str, ...], blob: bytes) -> bytes:
    """Disable the nodes at `paths`, and let no other device wait for them to get power."""
    tree = decode_tree(blob)
    disabled = [tree.root.at(path) for path in paths]
    for node in disabled:
        node.update({"status": "disabled"})
    phandles = {node.properties.get("phandle") for node in disabled}
    for _, node in tree.root.enabled():
        for name in ("power-domains", "mmc-pwrseq"):
            if node.properties.get(name, b"")[:4] in phandles:
                del node.properties[name]
    return encode_tree(tree)
