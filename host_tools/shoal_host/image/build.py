"""Builds an SD card image from Debian's packages, Python wheels and the running copy of shoal."""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Callable, Collection
from importlib.resources import files
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from shoal.base.clock import BUILD_EPOCH_US
from shoal.base.oldest_release import OLDEST_RUNNING
from shoal.firmware.release import Release, Selector
from shoal.model.machine.feature_levels import LATEST_LEVEL
from shoal.system.durable import locked
from shoal_host.image.base_system import SITE_PACKAGES, make_base_system, make_boot
from shoal_host.image.cache import cached
from shoal_host.image.card_image import assemble, make_fat
from shoal_host.image.compilers import (
    C_COMPILER,
    HOST_PYTHON,
    compile_extension,
    compile_python,
)
from shoal_host.image.downloads import install_wheels
from shoal_host.image.keys import KEYRING_FILE
from shoal_host.image.overlay_record import record_overlay
from shoal_host.image.pi_hardware import ALWAYS_ON
from shoal_host.image.programs import require, run
from shoal_host.image.renewal import Download, recent_packages
from shoal_host.image.sbom import SBOM_FILE, make_sbom
from shoal_host.image.sources import NATIVE_SOURCES, SOURCES, card_layout, recipe
from shoal_host.image.system_files import add_directory, add_file, add_system_files
from shoal_host.terminal.exits import USAGE, Failure
from shoal_host.terminal.output import note

_PACKAGES: Final = ("shoal", "shoal_device", "shoal_mp")
# The cached base system is rebuilt when one of _BASE_MODULES changes. It is also rebuilt when a file in SOURCES
# changes, except for the files in _NOT_IN_BASE.
_BASE_MODULES: Final = (
    "base_system",
    "compilers",
    "device_tree",
    "generated",
    "initramfs",
    "pi_hardware",
    "sbom",
    "selection",
    "system_files",
)
_NOT_IN_BASE: Final = ("README.md", "system.conf.in")


def new_release(
    board: str,
    version: str,
    selector: Selector = "u-boot",
    interfaces: Collection[str] = (),
    overlay: Path | None = None,
) -> Release:
    """Return the `Release` record for a firmware image that contains this version of shoal.

    The build time is a constant, so that builds are reproducible.
    """
    optional = tuple(sorted(set(interfaces) - {ALWAYS_ON}))
    added = () if overlay is None else record_overlay(overlay)
    return Release(
        board, version, BUILD_EPOCH_US // 1_000_000, selector, LATEST_LEVEL, optional, added, OLDEST_RUNNING
    )


def build_image(
    release: Release,
    output: Path,
    *,
    keyring: str,
    cache: Path,
    step: Callable[[str], None],
    overlay: Path | None = None,
    refresh: bool = False,
    say: Callable[[str], None] = note,
) -> None:
    """Write an image, and its SBOM beside it. `step` receives progress messages. Raises Failure, OSError.

    The files in `overlay` are added to the root file system. With `refresh`, Debian's packages are downloaded again
    even if they are recent. `say` receives their date, and a warning if they could not be renewed.
    """
    require(
        "mmdebstrap",
        "depmod",
        "mkimage",
        "mksquashfs",
        "mkfs.vfat",
        "mcopy",
        "genimage",
        "openssl",
        C_COMPILER,
    )
    if overlay is not None and (overlay / KEYRING_FILE).exists():
        raise Failure(
            f"remove {overlay / KEYRING_FILE}: use --keys to set the keys that an image trusts", USAGE
        )
    output.parent.mkdir(parents=True, exist_ok=True)
    cache = cache.resolve()
    with locked(cache), TemporaryDirectory(dir=cache, prefix="build-") as temporary:
        work = Path(temporary)
        step("getting Debian's packages (190 MB, once a week)")
        debian, python = recent_packages(cache, time.time(), say, refresh=refresh)
        base = _base_system(release.board, cache, debian, python, step)
        step("adding shoal")
        _make_root(base, release, overlay, python.directory / HOST_PYTHON, work / "root")
        add_file(work / "root", KEYRING_FILE, keyring.encode())
        step("compressing the root file system")
        _make_squashfs(work / "root", work / "root-a", release.built_s)
        step("writing the image")
        make_fat(base / "bootloader", work / "bootloader", release.built_s)
        boot = make_boot(recipe().boards[release.board], base, release.interfaces, work / "boot")
        make_fat(boot, work / "boot-a", release.built_s)
        assemble(card_layout(), release, {path.name: path for path in work.iterdir()}, output, keyring)
        shutil.copyfile(work / "root" / SBOM_FILE, output.with_suffix(".sbom.json"))


def _base_system(
    board: str, cache: Path, debian: Download, python: Download, step: Callable[[str], None]
) -> Path:
    wanted = recipe()
    requirements = SOURCES / "requirements.txt"
    step("getting Python's packages")
    wheels = cached(
        cache,
        "wheels",
        (wanted.python, requirements.read_text()),
        lambda directory: install_wheels(requirements, wanted.python, directory, "--no-deps"),
    )
    step("selecting the kernel, programs and libraries")
    sources = sorted(path for path in SOURCES.iterdir() if path.is_file() and path.name not in _NOT_IN_BASE)
    sources += [Path(__file__).with_name(f"{name}.py") for name in _BASE_MODULES]
    sources += sorted(NATIVE_SOURCES.glob("*.[ch]"))
    inputs = (debian.time_s, python.time_s, [file.read_bytes() for file in sources])

    def make(output: Path) -> None:
        make_base_system(wanted.boards[board], debian.directory, wheels, output)
        compile_extension(debian.directory / "tree", output / "root" / SITE_PACKAGES)
        compile_python(python.directory / HOST_PYTHON, output / "root", output / "root/usr/lib")

    return cached(cache, board, inputs, make)


def _make_root(base: Path, release: Release, overlay: Path | None, python: Path, root: Path) -> None:
    # The files are hard links into the cache, so they must be replaced, as `add_file` does, and never overwritten.
    shutil.copytree(base / "root", root, symlinks=True, copy_function=os.link)
    for package in _PACKAGES:
        add_directory(root, Path(str(files(package))), f"{SITE_PACKAGES}/{package}")
    shutil.rmtree(root / SITE_PACKAGES / "shoal/testing")
    add_system_files(root, release, (*recipe().modules, *recipe().boards[release.board].modules))
    add_file(root, SBOM_FILE, make_sbom(release, json.loads((base / "components.json").read_text())))
    modules = [root / SITE_PACKAGES / package for package in _PACKAGES]
    if overlay is not None:
        add_directory(root, overlay)
        modules += [root / path.relative_to(overlay) for path in sorted(overlay.rglob("*.py"))]
    compile_python(python, root, *modules)


def _make_squashfs(root: Path, output: Path, time_s: int) -> None:
    for path in (root, *root.rglob("*")):
        os.utime(path, (time_s, time_s), follow_symlinks=False)
        if not path.is_symlink() and path.is_dir():
            path.chmod(0o755)  # make the mode independent of the umask
    # Disable SquashFS fragments: with them, changing one small file would change many blocks and enlarge the delta.
    options = (
        "-comp zstd -Xcompression-level 9 -no-fragments -no-exports -all-root -no-xattrs -no-hardlinks -quiet"
    )
    run("mksquashfs", root, output, *options.split(), env={"SOURCE_DATE_EPOCH": str(time_s)})
