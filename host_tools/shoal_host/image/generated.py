"""Generates the configuration files that depend on the SD card's partition layout."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from shoal.firmware.layout import ERASE_BLOCK, EXTENDED_PARTITION, MIB, SECTOR, SLOTS, Layout, Partition
from shoal.firmware.release import Release
from shoal_host.image.device_tree import DeviceTree
from shoal_host.image.pi_hardware import FROM_FIRMWARE, watchdog_address
from shoal_host.image.sources import SOURCES, BoardModel

FILLED_PARTITIONS: Final = ("bootloader", "boot-a", "root-a")
"""The partitions that have content in a new image."""


def genimage_config(layout: Layout) -> str:
    """Return the genimage.cfg that builds `card.img` from one file `NAME.img` per raw block or non-empty partition."""
    lines = ["image card.img {", f"  size = {layout.size}", "  hdimage {", f"    align = {ERASE_BLOCK}"]
    lines += [f"    extended-partition = {EXTENDED_PARTITION}", "  }"]
    for name, area in layout.areas.items():
        lines += [f"  partition {name} {{", f"    offset = {area.offset}", f"    size = {area.size}"]
        if isinstance(area, Partition):
            # In an MBR, 0x0c is the type for FAT, and 0x83 the type for Linux.
            lines.append(f"    partition-type = {'0x0c' if area.filesystem == 'vfat' else '0x83'}")
        else:
            lines.append("    in-partition-table = false")
        if name == "bootloader":
            lines.append("    bootable = true")
        if name in layout.blocks or name in FILLED_PARTITIONS:
            lines.append(f'    image = "{name}.img"')
        lines.append("  }")
    return "\n".join([*lines, "}", ""])


def rauc_config(layout: Layout, release: Release) -> str:
    """Return RAUC's system.conf. RAUC checks bundles and writes slots; the agent decides which slot boots."""
    slots = "".join(
        f"\n[slot.rootfs.{index}]\ndevice={layout.root(slot).device}\ntype=raw\nbootname={slot}\n"
        f"\n[slot.boot.{index}]\ndevice={layout.boot(slot).device}\ntype=raw\nparent=rootfs.{index}\n"
        for index, slot in enumerate(SLOTS)
    )
    return _fill("system.conf.in", COMPATIBLE=release.compatible) + slots


def boot_script(layout: Layout, board: BoardModel) -> str:
    """Return the source of the U-Boot script that selects a slot. U-Boot reads all numbers as hexadecimal."""
    first = layout.blocks["environment"]
    copy = layout.blocks["environment-copy"]
    return _fill(
        "boot.cmd.in",
        SCRATCH=hex(board.scratch_address),
        ENV_BYTES=hex(first.size),
        ENV_SECTORS=hex(first.size // SECTOR),
        ENV_START=hex(first.offset // SECTOR),
        ENV_COPY_START=hex(copy.offset // SECTOR),
        BOOT_A=layout.boot("A").number,
        BOOT_B=layout.boot("B").number,
    )


def kernel_script(board: BoardModel) -> str:
    """Return the source of the U-Boot script that starts the kernel of a slot."""
    return _fill("kernel.cmd.in", ARGUMENTS=board.kernel_arguments)


def pi_kernel_script(board: BoardModel, trees: Mapping[str, DeviceTree]) -> str:
    """Return the boot script that starts the kernel on a Raspberry Pi.

    `trees` maps file names to the slot's device trees, one for each Pi model.
    """
    first_name, first = next(iter(trees.items()))
    nodes = dict(first.root.enabled())
    arguments = board.kernel_arguments
    if first.path("uart1") not in nodes:
        arguments = re.sub(r" console=ttyS\S+", "", arguments)
    return _fill(
        "kernel-pi.cmd.in",
        ARGUMENTS=arguments,
        FIRST_TREE=first_name,
        CHOOSE_TREE="\n".join(
            f'if test "${{shoal_model}}" = "{tree.root.strings("compatible")[0]}"; then setenv shoal_file {name}; fi'
            for name, tree in trees.items()
        ),
        # The scratch memory below the tree holds the compressed kernel, and later the initramfs.
        TREE_ADDRESS=hex(board.scratch_address + 31 * MIB),
        COPY_PROPERTIES="\n".join(
            f"    setenv shoal_property {path} {name}; run shoal_copy"
            for path, name in FROM_FIRMWARE
            if path in nodes
        ),
        # The two registers with which the script starts the Pi's watchdog for a trial boot.
        WATCHDOG_CONTROL=hex(watchdog_address(first) + 0x1C),
        WATCHDOG_TIME=hex(watchdog_address(first) + 0x24),
    )


def initramfs_script(layout: Layout, board: BoardModel) -> str:
    """Return the init script that finds and mounts the root file system of the selected slot."""
    return _fill(
        "initramfs-init.in", DISK=board.disk, ROOT_A=layout.root("A").number, ROOT_B=layout.root("B").number
    )


def _fill(template: str, **values: object) -> str:
    return re.sub(r"@([A-Z_]+)@", lambda name: str(values[name[1]]), (SOURCES / template).read_text("utf-8"))
