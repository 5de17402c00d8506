"""Builds the part of an image that is independent of shoal's code: boot files, Debian's files and wheels."""

from __future__ import annotations

import gzip
import json
import os
import re
import shutil
from collections.abc import Collection
from pathlib import Path
from typing import Final

from shoal_host.image.device_tree import decode_tree, encode_tree
from shoal_host.image.downloads import kernel_version
from shoal_host.image.generated import boot_script, initramfs_script, kernel_script, pi_kernel_script
from shoal_host.image.initramfs import make_initramfs
from shoal_host.image.pi_hardware import adapt_for_linux, number_card_first
from shoal_host.image.programs import run
from shoal_host.image.sbom import debian_components, python_components
from shoal_host.image.selection import copy_files, matching, module_files
from shoal_host.image.sources import SOURCES, BoardModel, card_layout, recipe
from shoal_host.image.system_files import add_directory, add_file
from shoal_host.terminal.exits import Failure

SITE_PACKAGES: Final = "usr/lib/python3/dist-packages"
_UNATTENDED: Final = {
    "bootcmd": "setenv devtype mmc; "
    "for devnum in 0 1; do load mmc ${devnum}:1 ${scriptaddr} boot.scr && source ${scriptaddr}; done; "
    "echo shoal: cannot start. An image boots only from an SD card.; sleep 60; reset",
    # Make U-Boot ignore serial input. A sensor wired to the serial pins could otherwise interrupt the boot.
    "bootdelay": "-2",
    "stdin": "nulldev",
}
# U-Boot variables to remove. `preboot` scans USB, where some devices crash U-Boot. The rest are for boot methods that
# shoal's SD cards do not use. The environment cannot grow, so the names of the hardware make room for `bootcmd`.
_HARDWARE_NAMES: Final = ("arch", "cpu", "board", "board_name", "vendor", "soc")
_NOT_NEEDED: Final = ("preboot", "boot_targets", "dhcpuboot", "usb_ignorelist", *_HARDWARE_NAMES)


def make_base_system(board: BoardModel, debian: Path, wheels: Path, output: Path) -> None:
    """Create `bootloader/`, `boot/`, `root/` and the package list `components.json` in `output`."""
    tree = debian / "tree"
    root = output / "root"
    used = _bootloader(board, tree, output / "bootloader") + _root(board, tree, root)
    _kernel(board, tree, output / "boot")
    packages = list(debian_components(debian / "packages", {str(path.relative_to(tree)) for path in used}))
    for package in packages:
        licence = f"usr/share/doc/{package['name']}/copyright"
        if (tree / licence).exists():
            add_file(root, licence, (tree / licence).read_bytes())
    (output / "components.json").write_text(json.dumps([*packages, *python_components(wheels)]))
    # BusyBox's shell needs no symlinks to find its applets. Link only the commands that other programs execute.
    for command in ("bin/sh", "bin/false", "bin/mount", "bin/umount", "sbin/modprobe", "usr/bin/env"):
        (root / command).symlink_to("/bin/busybox")
    add_directory(root, wheels, SITE_PACKAGES)


def make_boot(board: BoardModel, base: Path, interfaces: Collection[str], directory: Path) -> Path:
    """Fill `directory` with a firmware slot's boot files from `base`, and return `directory`. Raises Failure."""
    shutil.copytree(base / "boot", directory)
    trees = {file.name: decode_tree(file.read_bytes()) for file in sorted(base.glob("bootloader/*.dtb"))}
    for name, tree in trees.items():
        adapt_for_linux(tree, interfaces)
        add_file(directory, name, encode_tree(tree))
    compile_script(
        pi_kernel_script(board, trees) if trees else kernel_script(board), directory / "kernel.scr"
    )
    return directory


def _bootloader(board: BoardModel, tree: Path, directory: Path) -> list[Path]:
    """Fill `directory` with the boot loader's files, and return the files that were copied from `tree`."""
    directory.mkdir()
    files = list(matching(tree, (f"usr/lib/u-boot/{board.u_boot}/u-boot.bin", *board.bootloader_files)))
    for file in files:
        shutil.copy(file, directory)
    # Only the Raspberry Pis have such files, which their own firmware needs in order to start U-Boot.
    if board.bootloader_files:
        shutil.copy(SOURCES / "config.txt", directory)
        add_file(directory, "u-boot.bin", unattended_u_boot((directory / "u-boot.bin").read_bytes()))
    for file in directory.glob("*.dtb"):
        device_tree = decode_tree(file.read_bytes())
        number_card_first(device_tree)
        file.write_bytes(encode_tree(device_tree))
    compile_script(boot_script(card_layout(), board), directory / "boot.scr")
    return files


def unattended_u_boot(u_boot: bytes) -> bytes:
    """Patch U-Boot to run only the card's boot script, without console input or USB. Raises Failure.

    The patch changes the default environment inside the binary. Changing `uboot.env` would not be enough, because
    U-Boot silently uses its defaults whenever that file is unreadable.
    """
    # The environment is a run of `name=value` strings, each ending in a zero byte. The new one must fit in its place.
    found = re.search(rb"bootcmd=[^\0]+\0bootdelay=(?:[^\0]+\0)+", u_boot)
    if found is not None and b"\0nulldev\0" in u_boot:
        variables = dict(entry.split("=", 1) for entry in found[0][:-1].decode().split("\0")) | _UNATTENDED
        entries = "".join(f"{name}={value}\0" for name, value in variables.items() if name not in _NOT_NEEDED)
        if len(entries) <= len(found[0]):
            return u_boot.replace(found[0], entries.encode().ljust(len(found[0]), b"\0"))
    raise Failure(
        "Debian's U-Boot has changed, so its environment cannot be replaced: use a newer release of shoal"
    )


def _kernel(board: BoardModel, tree: Path, directory: Path) -> None:
    kernel = (tree / f"boot/vmlinuz-{kernel_version(tree)}").read_bytes()
    add_file(directory, "kernel.gz", gzip.compress(kernel, compresslevel=6, mtime=0))
    modules = module_files(tree, (*board.boot_modules, "squashfs"))
    script = initramfs_script(card_layout(), board)
    add_file(directory, "initrd.gz", make_initramfs(script, tree / "bin/busybox", modules))


def _root(board: BoardModel, tree: Path, root: Path) -> list[Path]:
    """Copy the Debian files that the board needs from `tree` to `root`, and return their paths in `tree`."""
    patterns = (
        *recipe().files,
        *board.files,
        "lib/modules/*/modules.order",
        "lib/modules/*/modules.builtin*",
    )
    modules = module_files(tree, (*recipe().modules, *recipe().usb_modules, *board.modules))
    copy_files(tree, [*matching(tree, patterns), *modules], recipe().leave_out, root)
    used = [tree / path.relative_to(root) for path in root.rglob("*") if not path.is_dir()]
    # The installation scripts of the Debian packages are never run, so the steps below do their work.
    run("depmod", "--basedir", root, "--config", os.devnull, kernel_version(tree))
    for file in list(root.glob("lib/firmware/regulatory.db*-upstream")):
        file.rename(file.with_name(file.name.removesuffix("-upstream")))
    authorities = sorted(tree.glob("usr/share/ca-certificates/*/*.crt"))
    # Install each CA certificate as a separate file, which OpenSSL loads on demand. A single file with all of them
    # would be parsed in full whenever aiohttp is imported.
    for file in authorities:
        add_file(root, f"etc/ssl/certs/{file.name}", file.read_bytes())
    run("openssl", "rehash", root / "etc/ssl/certs")
    (root / "usr/lib/ssl").mkdir()
    (root / "usr/lib/ssl/certs").symlink_to("/etc/ssl/certs")
    return used + authorities


def compile_script(script: str, output: Path) -> None:
    """Compile `script` into a U-Boot script image at `output`. Raises Failure."""
    source = output.with_suffix(".cmd")
    source.write_text(script)
    options = "-A arm64 -T script -C none"
    run("mkimage", *options.split(), "-d", source, output, env={"SOURCE_DATE_EPOCH": "0"})
    source.unlink()
