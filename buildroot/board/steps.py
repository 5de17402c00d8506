# ruff: noqa: INP001 - this is a script
"""Buildroot's post-build and post-image steps, which reuse `shoal image build` to make an SD card image."""

from __future__ import annotations

import argparse
import os
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import shoal
from shoal.firmware.layout import SLOTS, Slot
from shoal.firmware.release import Release
from shoal_device.slots.tryboot import autoboot_file
from shoal_host.image.base_system import compile_script
from shoal_host.image.build import new_release
from shoal_host.image.card_image import assemble, make_fat
from shoal_host.image.certificates import describe_keyring
from shoal_host.image.generated import boot_script
from shoal_host.image.keys import KEYRING_FILE, development_keys, read_certificates
from shoal_host.image.sources import card_layout, recipe
from shoal_host.image.system_files import add_directory, add_file, add_system_files
from shoal_host.terminal.exits import Failure

QEMU: Final = "qemu-virt-arm64"
# The Pi firmware files for each board type. The `-tryboot` suffix makes RAUC refuse updates that were built for the
# U-Boot variant of the same board.
PI_FIRMWARE: Final = {
    "rpi3-tryboot": ("bootcode.bin", "start.elf", "fixup.dat"),
    "rpi4-tryboot": ("start4.elf", "fixup4.dat"),
    "rpi5-tryboot": (),
    "zero2w-tryboot": ("bootcode.bin", "start.elf", "fixup.dat"),
}
MODULES: Final = ("dm_verity", "nbd")
PI_MODULES: Final = (
    "brcmfmac",
    "cdc_ether",
    "i2c_bcm2835",
    "i2c_dev",
    "cdc_acm",
    "ch341",
    "cp210x",
    "ftdi_sio",
)


def post_build(root: Path, release: Release, keyring: str) -> None:
    """Add init and its configuration to Buildroot's root file system."""
    listed = root / "etc/modules"  # may exist already, from the user's overlay or an earlier run
    lines = listed.read_text().splitlines() if listed.exists() else []
    own = [name for line in lines for name in line.partition("#")[0].split()]
    modules = MODULES if release.board == QEMU else (*MODULES, *PI_MODULES)
    add_system_files(root, release, dict.fromkeys((*modules, *own)))
    add_file(root, KEYRING_FILE, keyring.encode())
    sys.stdout.write(f"The image trusts {describe_keyring(keyring)}. FIRMWARE_KEYS names other keys.\n")


def post_image(images: Path, release: Release, keyring: str) -> None:
    """Make `shoal.img` from the files in Buildroot's directory of images."""
    with TemporaryDirectory(dir=images) as temporary:
        bootloader, boot = Path(temporary, "bootloader"), Path(temporary, "boot-a")
        bootloader.mkdir()
        boot.mkdir()
        shutil.copy(images / "Image", boot)
        if release.board == QEMU:
            _add_u_boot(images, bootloader, boot)
        else:
            _add_tryboot(images, bootloader, boot, release.board)
        contents = {"root-a": images / "rootfs.squashfs"}
        for directory in (bootloader, boot):
            contents[directory.name] = directory.with_suffix(".vfat")
            make_fat(directory, contents[directory.name], release.built_s)
        assemble(card_layout(), release, contents, images / "shoal.img", keyring)


def _slot_arguments(disk: str, slot: Slot) -> str:
    """Return the kernel arguments that boot `slot`.

    `rootwait` is limited, so that the board falls back to the old slot if a new kernel cannot find the SD card.
    """
    root = card_layout().root(slot)
    return f"root={disk}{root.number} rootfstype={root.filesystem} ro rootwait=30 rauc.slot={slot} panic=5 oops=panic"


def _add_u_boot(images: Path, bootloader: Path, boot: Path) -> None:
    board = recipe().boards[QEMU]
    shutil.copy(images / "u-boot.bin", bootloader)
    compile_script(boot_script(card_layout(), board), bootloader / "boot.scr")
    script = "".join(
        f'if test "${{shoal_slot}}" = {slot}; then\n'
        f'    setenv bootargs "{board.kernel_arguments} {_slot_arguments(board.disk, slot)}"\nfi\n'
        for slot in SLOTS
    )
    script += "load ${devtype} ${source} ${kernel_addr_r} Image && booti ${kernel_addr_r} - ${fdt_addr}\n"
    compile_script(script, boot / "kernel.scr")


def _add_tryboot(images: Path, bootloader: Path, boot: Path, board: str) -> None:
    layout, config = card_layout(), Path(__file__).with_name("config.txt").read_text()
    # A Pi boots only from a partition that contains the Pi's firmware files. For a Pi 5, config.txt is enough.
    for name in PI_FIRMWARE[board]:
        shutil.copy(images / "rpi-firmware" / name, bootloader)
        shutil.copy(images / "rpi-firmware" / name, boot)
    (bootloader / "config.txt").write_text(config)
    (bootloader / "autoboot.txt").write_bytes(autoboot_file(layout, "A", "A"))
    device_trees = list(images.glob("*.dtb"))
    if not device_trees:
        raise Failure(f"{images} has no device tree: set BR2_LINUX_KERNEL_INTREE_DTS_NAME")
    for file in device_trees:
        shutil.copy(file, boot)
    add_directory(boot, images / "rpi-firmware/overlays", "overlays")
    # A new card has its system in slot A, so even old Pi firmware must boot slot A. Old firmware does not know the
    # `boot_partition` filter. If it ignores the filtered sections of config.txt, it uses cmdline.txt, so that file is
    # for slot A. If it applies all sections, the last one wins, so slot A comes last.
    for slot in reversed(SLOTS):
        name = "cmdline.txt" if slot == "A" else "slot-b.txt"
        (boot / name).write_text(
            f"console=tty1 console=serial0,115200 {_slot_arguments('/dev/mmcblk0p', slot)}\n"
        )
        config += f"[all]\n[boot_partition={layout.boot(slot).number}]\ncmdline={name}\n"
    (boot / "config.txt").write_text(f"{config}[all]\n")


def main() -> None:
    """Run one step, with the arguments that Buildroot passes to its script."""
    steps = {"post-build": post_build, "post-image": post_image}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("step", choices=steps)
    parser.add_argument("directory", type=Path)
    parser.add_argument("board", choices=(QEMU, *PI_FIRMWARE))
    given = parser.parse_args()
    version = os.environ.get("FIRMWARE_VERSION") or shoal.__version__
    release = new_release(given.board, version, "u-boot" if given.board == QEMU else "tryboot")
    try:
        keys = Path(os.environ.get("FIRMWARE_KEYS") or development_keys())
        steps[given.step](given.directory.resolve(), release, read_certificates(keys).keyring)
    except (Failure, OSError) as error:
        sys.exit(f"{given.step} failed: {error}")


if __name__ == "__main__":
    main()
