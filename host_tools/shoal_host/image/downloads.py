"""Downloads and unpacks Debian's packages and Python's wheels for arm64. None of their code is run."""

from __future__ import annotations

import shlex
import shutil
import sys
from pathlib import Path

from shoal_host.image.programs import run
from shoal_host.image.sources import Recipe

_PACKAGE_FIELDS = r"${Package} ${Version} ${Architecture}\n"


def unpack_debian(recipe: Recipe, directory: Path) -> None:
    """Fill `directory/tree`, and write the name, version and files of each package to `directory/packages`."""
    (directory / "packages").mkdir()
    describe = (
        'for deb in "$1"/var/cache/apt/archives/*.deb; do '
        f'{{ dpkg-deb --show --showformat={shlex.quote(_PACKAGE_FIELDS)} "$deb" && '
        'dpkg-deb --fsys-tarfile "$deb" | tar --list; } >"$1/../packages/${deb##*/}" || exit; done'
    )
    run(
        "mmdebstrap",
        *("--mode=chrootless", "--variant=extract", "--architectures=arm64"),
        "--skip=check/chrootless",  # that check is about installation scripts, and none are run
        "--components=main,non-free-firmware",
        f"--include={','.join(recipe.packages)}",
        f"--extract-hook={describe}",
        *(recipe.suite, directory / "tree"),
    )
    run("depmod", "--basedir", directory / "tree", kernel_version(directory / "tree"))


def kernel_version(tree: Path) -> str:
    """The version of the kernel in a tree of unpacked packages."""
    return next((tree / "lib/modules").iterdir()).name


def install_wheels(requirements: Path, python: str, directory: Path, *options: str) -> None:
    """Install wheels for a board with this version of Python into `directory`. Raises Failure."""
    # The range ends at the version of Debian's glibc.
    platforms = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, 37))]
    run(
        sys.executable,
        *("-m", "pip", "install", "--quiet", "--no-compile", "--only-binary=:all:"),
        f"--python-version={python}",
        *(f"--platform={name}_aarch64" for name in platforms),
        *("--target", directory, "--requirement", requirements, *options),
        env={"PIP_CONSTRAINT": ""},
    )
    # Scripts name this machine's Python, and the lists of files have the checksums of these scripts.
    if (directory / "bin").exists():
        shutil.rmtree(directory / "bin")
    for record in directory.glob("*.dist-info/RECORD"):
        record.unlink()
