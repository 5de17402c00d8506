"""Adds shoal's own files to a root file system, which may come from Debian's packages or from Buildroot."""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from shoal.firmware.release import Release
from shoal_host.image.generated import rauc_config
from shoal_host.image.sources import SOURCES, card_layout
from shoal_host.terminal.exits import USAGE, Failure

_MOUNT_POINTS: Final = ("data", "dev", "proc", "run", "sys", "tmp")
_LINKS: Final = {
    "etc/dropbear": "/run/shoal/ssh",
    "etc/hosts": "/run/shoal/hosts",
    "etc/localtime": "/run/shoal/localtime",
    "etc/mtab": "/proc/self/mounts",
    "etc/resolv.conf": "/run/shoal/resolv.conf",
    "var/run": "/run",
    "mnt/usb": "/run/shoal/disk/archive",
}
"""Maps each symlink to its target. Board-specific files live in RAM, because the root file system is read-only."""


def add_system_files(root: Path, release: Release, modules: Iterable[str]) -> None:
    """Copy the `overlay` directory into the root file system `root`, and add the generated configuration files.

    `modules` lists the kernel modules to load at boot.
    """
    add_directory(root, SOURCES / "overlay")
    for name in _MOUNT_POINTS:
        (root / name).mkdir(exist_ok=True)
    for name, target in _LINKS.items():
        _vacate(root, name).symlink_to(target)
    add_file(root, "etc/modules", "".join(f"{name}\n" for name in modules).encode())
    add_file(root, "etc/shoal/layout.toml", (SOURCES / "layout.toml").read_bytes())
    add_file(root, "etc/shoal/release.json", msgspec.json.encode(release))
    add_file(root, "etc/rauc/system.conf", rauc_config(card_layout(), release).encode())


def files_in(source: Path) -> Iterator[Path]:
    """Yield the files and links below `source` that belong in an image."""
    for path in source.rglob("*"):
        if path.is_symlink() or (path.is_file() and "__pycache__" not in path.relative_to(source).parts):
            yield path


def is_hidden(name: Path) -> bool:
    """Return whether a board mounts another file system over `name`, a path relative to the root of an image."""
    return name.parts[0] in _MOUNT_POINTS


def add_directory(root: Path, source: Path, name: str = ".") -> None:
    """Copy the files in `source` to the directory `name` of the root file system."""
    for path in files_in(source):
        relative = name / path.relative_to(source)
        if path.is_symlink():
            _vacate(root, relative).symlink_to(path.readlink())
        else:
            add_file(root, relative, path.read_bytes(), executable=bool(path.stat().st_mode & 0o100))


def add_file(root: Path, name: str | Path, content: bytes, *, executable: bool = False) -> None:
    """Write a file, with permissions that do not depend on who builds the image."""
    path = _vacate(root, name)
    path.write_bytes(content)
    path.chmod(0o755 if executable else 0o644)


def _vacate(root: Path, name: str | Path) -> Path:
    """Delete anything at the path `root / name`, and return that path.

    The old file may be a link to a file outside the image. Writing to it in place would change that outside file.
    """
    path = root / name
    if not path.parent.resolve().is_relative_to(root.resolve()):
        raise Failure(
            f"{name} cannot be added to the image, because its directory is a link: move the file", USAGE
        )
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    path.unlink(missing_ok=True)
    return path
