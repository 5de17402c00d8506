"""Copies from Debian's unpacked packages only what a board needs."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable, Iterator
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

from elftools.elf.dynamic import DynamicSection
from elftools.elf.elffile import ELFFile

from shoal_host.image.downloads import kernel_version
from shoal_host.image.programs import run
from shoal_host.terminal.exits import Failure

_LIBRARIES: Final = "usr/lib/aarch64-linux-gnu"


def matching(tree: Path, patterns: Iterable[str]) -> Iterator[Path]:
    """Yield the files and symlinks in `tree` that match `patterns`, recursing into matching directories.

    Raises Failure if a pattern matches nothing.
    """
    for pattern in patterns:
        found = sorted(tree.glob(pattern))
        if not found:
            raise Failure(f"Debian's packages have no file {pattern}: correct nerves-like-image/debian.toml")
        for path in found:
            yield from (each for each in (path, *path.rglob("*")) if each.is_symlink() or not each.is_dir())


def copy_files(tree: Path, files: Iterable[Path], leave_out: tuple[str, ...], root: Path) -> None:
    """Copy `files` from `tree` to `root`, along with the symlink targets and shared libraries that they need."""
    for name in ("bin", "lib", "sbin"):  # as in Debian, these directories are links into /usr
        (root / "usr" / name).mkdir(parents=True, exist_ok=True)
        if not (root / name).is_symlink():
            (root / name).symlink_to(f"usr/{name}")
    waiting = [path for path in files if not any(fnmatch(str(path), pattern) for pattern in leave_out)]
    while waiting:
        path = waiting.pop()
        copy = root / path.relative_to(tree)
        if os.path.lexists(copy):
            continue
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy, follow_symlinks=False)
        if path.is_symlink():
            target = os.path.normpath("/" / path.parent.relative_to(tree) / path.readlink())
            waiting.append(tree / target.lstrip("/"))
        else:
            waiting += (_library(tree, name) for name in _needed_libraries(path))


def module_files(tree: Path, names: Iterable[str]) -> list[Path]:
    """Return the files of the named kernel modules and their dependencies, in load order."""
    options = ("--dirname", tree, "--set-version", kernel_version(tree), "--config", os.devnull)
    lines = run("modprobe", *options, "--show-depends", "--all", *names).splitlines()
    # Drop everything after ".ko": modprobe may append module parameters from the build machine.
    files = (
        line.removeprefix("insmod ").rpartition(".ko")[0] for line in lines if line.startswith("insmod ")
    )
    return [Path(f"{file}.ko") for file in dict.fromkeys(files)]


def _needed_libraries(path: Path) -> list[str]:
    with path.open("rb") as file:
        if file.read(4) != b"\x7fELF":
            return []
        sections = (each for each in ELFFile(file).iter_sections() if isinstance(each, DynamicSection))
        return [vars(tag)["needed"] for section in sections for tag in section.iter_tags("DT_NEEDED")]


def _library(tree: Path, name: str) -> Path:
    if os.path.lexists(path := tree / _LIBRARIES / name):
        return path
    raise Failure(
        f"Debian's packages have no library {name}: add its package to nerves-like-image/debian.toml"
    )
