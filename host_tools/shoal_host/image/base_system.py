"""Builds the part of an image that is independent of shoal's code: boot files, Debian's files and wheels."""

from __future__ import annotations

import gzip
import json
import os
import shutil
import sys
from pathlib import Path
from typing import Final

from shoal.firmware.environment import encode_environment
from shoal_host.image.downloads import kernel_version
from shoal_host.image.generated import boot_script, initramfs_script, kernel_script
from shoal_host.image.initramfs import make_initramfs
from shoal_host.image.programs import run
from shoal_host.image.sbom import debian_components, python_components
from shoal_host.image.selection import copy_files, matching, module_files
from shoal_host.image.sources import SOURCES, BoardModel, card_layout, recipe
from shoal_host.image.system_files import add_directory, add_file

SITE_PACKAGES: Final = "usr/lib/python3/dist-packages"
_U_BOOT_ENVIRONMENT_BYTES: Final = 0x4000


def make_base_system(board: BoardModel, debian: Path, wheels: Path, output: Path) -> None:
    """Create `bootloader/`, `boot/`, `root/` and the package list `components.json` in `output`."""
    tree, root = debian / "tree", output / "root"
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
    compile_python(root, root / "usr/lib")


def compile_python(root: Path, *paths: Path) -> None:
    """Precompile the modules under `paths`, since a board's read-only root cannot cache bytecode. Raises Failure."""
    python: tuple[str, ...] = (sys.executable,)
    if not sys.version.startswith(f"{recipe().python}."):  # bytecode depends on the Python version
        python = ("qemu-aarch64", "-L", str(root), str(root / "usr/bin/python3"))
    options = ("-q", "-f", "--invalidation-mode=unchecked-hash", "-s", root, "-p", "/")
    run(
        *python,
        "-B",
        "-m",
        "compileall",
        *options,
        *paths,
        env={"PYTHONHASHSEED": "0", "PYTHONPYCACHEPREFIX": ""},
    )


def _bootloader(board: BoardModel, tree: Path, directory: Path) -> list[Path]:
    """Fill `directory` with the boot loader's files, and return the files that were copied from `tree`."""
    directory.mkdir()
    files = list(matching(tree, (f"usr/lib/u-boot/{board.u_boot}/u-boot.bin", *board.bootloader_files)))
    for file in files:
        shutil.copy(file, directory)
    if board.bootloader_files:
        shutil.copy(SOURCES / "config.txt", directory)
        add_file(directory, "uboot.env", _unattended_environment((directory / "u-boot.bin").read_bytes()))
    compile_script(boot_script(card_layout(), board), directory / "boot.scr")
    return files


def _unattended_environment(u_boot: bytes) -> bytes:
    """Return U-Boot's built-in environment, changed so that serial input cannot interrupt the boot.

    A sensor that is attached to the serial port could otherwise send such input.
    """
    built_in = u_boot[u_boot.index(b"bootcmd=run ") :].partition(b"\0\0")[0].decode()
    variables = dict(entry.split("=", 1) for entry in built_in.split("\0"))
    return encode_environment(variables | {"bootdelay": "-2"}, _U_BOOT_ENVIRONMENT_BYTES)


def _kernel(board: BoardModel, tree: Path, directory: Path) -> None:
    kernel = (tree / f"boot/vmlinuz-{kernel_version(tree)}").read_bytes()
    add_file(directory, "kernel.gz", gzip.compress(kernel, compresslevel=6, mtime=0))
    modules = module_files(tree, (*board.boot_modules, "squashfs"))
    script = initramfs_script(card_layout(), board)
    add_file(directory, "initrd.gz", make_initramfs(script, tree / "bin/busybox", modules))
    compile_script(kernel_script(board), directory / "kernel.scr")


def _root(board: BoardModel, tree: Path, root: Path) -> list[Path]:
    """Fill `root` with the Debian files that the board needs, and return the files copied from `tree`."""
    patterns = (
        *recipe().files,
        *board.files,
        "lib/modules/*/modules.order",
        "lib/modules/*/modules.builtin*",
    )
    modules = module_files(tree, (*recipe().modules, *board.modules))
    copy_files(tree, [*matching(tree, patterns), *modules], recipe().leave_out, root)
    used = [tree / path.relative_to(root) for path in root.rglob("*") if not path.is_dir()]
    # The remaining steps replace the packages' installation scripts, which are never run.
    run("depmod", "--basedir", root, "--config", os.devnull, kernel_version(tree))
    for file in list(root.glob("lib/firmware/regulatory.db*-upstream")):
        file.rename(file.with_name(file.name.removesuffix("-upstream")))
    authorities = sorted(tree.glob("usr/share/ca-certificates/*/*.crt"))
    # Install the certificates as separate files, which OpenSSL loads on demand. A single bundle would be parsed in full
    # whenever aiohttp is imported.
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
