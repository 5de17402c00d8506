"""Packs a user's program into a ZIP archive.

The same files always give the same bytes, so an interrupted upload can be resumed after packing again.
"""

from __future__ import annotations

import re
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

from shoal.base.portable.machine import IS_POSIX
from shoal_host.image.downloads import install_wheels
from shoal_host.terminal.exits import USAGE, Failure

_PACKAGES: Final = ".packages"
_SHOAL_BY_NAME: Final = re.compile(rb"(?im)^\s*shoal\s*(\[.*?\])?\s*([<>=!~;#]|$)")
"""Matches a requirement such as `shoal` or `shoal[host]>=1`, but not one that gives a path or a URL."""
_EXCLUDED: Final = frozenset({".git", "__pycache__", ".mypy_cache", ".pytest_cache", ".ruff_cache"})


def require_program(directory: Path) -> None:
    """Raises Failure if the directory contains no program that a board can start."""
    run = directory / "run"
    if IS_POSIX and run.is_file() and not run.stat().st_mode & stat.S_IXUSR:
        raise Failure(f"{run} is not executable: run `chmod +x {run}`", USAGE)
    if not run.is_file() and not (directory / "main.py").is_file():
        raise Failure(f"{directory} needs a file main.py, or an executable file named run", USAGE)


def pack(directory: Path, python: str, scratch: Path) -> Path:
    """Write the program's archive into `scratch`, and return its path. Raises Failure.

    The archive includes the packages in requirements.txt, installed for the Python version `python`.
    """
    directory = directory.resolve()
    entries = {path.relative_to(directory): path for path in _walk(directory, directory)}
    if (directory / "requirements.txt").is_file():
        if _SHOAL_BY_NAME.search((directory / "requirements.txt").read_bytes()):
            raise Failure(
                "remove shoal from requirements.txt: the board has it, and pip would fetch a stranger's package",
                USAGE,
            )
        packages = scratch / _PACKAGES
        packages.mkdir()
        try:
            install_wheels(directory / "requirements.txt", python, packages)
        except Failure as error:
            if "No matching distribution" in error.detail:
                error.add_note(
                    f"a board compiles nothing, so each package needs a wheel for aarch64 and Python {python}; "
                    "use gpiod instead of RPi.GPIO, and python-periphery instead of spidev"
                )
            raise
        # If lgpio has no wheel for this Python version, pip installs release 0.0.0.2, which contains only an empty
        # file.
        if (packages / "lgpio-0.0.0.2.dist-info").exists():
            raise Failure(f"lgpio has no wheel for Python {python}: require adafruit-lgpio instead", USAGE)
        entries = {name: path for name, path in entries.items() if name.parts[0] != _PACKAGES}
        entries |= {path.relative_to(scratch): path for path in sorted(packages.rglob("*"))}
    file = scratch / "app.zip"
    with ZipFile(file, "w") as archive:
        for name, path in entries.items():
            _add(archive, name, path)
    return file


def _walk(directory: Path, top: Path) -> Iterator[Path]:
    for path in sorted(directory.iterdir()):
        if path.name in _EXCLUDED or (path / "pyvenv.cfg").exists() or (path / "conda-meta").exists():
            continue
        if not path.name.isprintable():
            raise Failure(f"the name of {path} is not printable UTF-8: rename it", USAGE)
        if path.is_dir() and not path.is_symlink():
            yield path
            yield from _walk(path, top)
        elif path.is_file() and path.resolve().is_relative_to(top):
            yield path
        else:
            raise Failure(
                f"{path} is neither a regular file nor a link to a file inside "
                "the program's directory: copy or remove it",
                USAGE,
            )


def _add(archive: ZipFile, name: Path, path: Path) -> None:
    entry = ZipInfo.from_file(path, name, strict_timestamps=False)
    entry.date_time = (1980, 1, 1, 0, 0, 0)
    if entry.is_dir():
        archive.writestr(entry, b"")
        return
    if not IS_POSIX and name == Path("run"):  # Windows cannot mark a file as executable
        entry.external_attr |= stat.S_IXUSR << 16
    entry.compress_type = ZIP_DEFLATED
    with path.open("rb") as source, archive.open(entry, "w") as target:
        shutil.copyfileobj(source, target)
