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
    """Unpack the recipe's Debian packages into `directory/tree`, and list their files in `directory/packages`."""
    (directory / "packages").mkdir()
    describe = (
        'for deb in "$1"/var/cache/apt/archives/*.deb; do '
        f'{{ dpkg-deb --show --showformat={shlex.quote(_PACKAGE_FIELDS)} "$deb" && '
        'dpkg-deb --fsys-tarfile "$deb" | tar --list; } >"$1/../packages/${deb##*/}" || exit; done'
    )
    run(
        "mmdebstrap",
        *("--mode=chrootless", "--variant=extract", "--architectures=arm64"),
        "--skip=check/chrootless",  # that check guards against package scripts, and none are run
        "--components=main,non-free-firmware",
        f"--include={','.join(recipe.packages)}",
        f"--extract-hook={describe}",
        *(recipe.suite, directory / "tree"),
    )
    run("depmod", "--basedir", directory / "tree", kernel_version(directory / "tree"))


def kernel_version(tree: Path) -> str:
    """Return the version of the kernel in a tree of unpacked packages."""
    return next((tree / "lib/modules").iterdir()).name


def install_wheels(requirements: Path, python: str, directory: Path, *options: str) -> None:
    """Install arm64 wheels for the Python version `python` into `directory`. Raises Failure."""
    # Accept manylinux wheels up to glibc 2.36, the version in the image's Debian release.
    platforms = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, 37))]
    run(
        sys.executable,
        *("-m", "pip", "install", "--quiet", "--no-compile", "--only-binary=:all:"),
        f"--python-version={python}",
        *(f"--platform={name}_aarch64" for name in platforms),
        *("--target", directory, "--requirement", requirements, *options),
        env={"PIP_CONSTRAINT": ""},
    )
    # Remove what depends on the build machine: the scripts contain the path of its Python, and the RECORD files contain
    # the scripts' checksums.
    if (directory / "bin").exists():
        shutil.rmtree(directory / "bin")
    for record in directory.glob("*.dist-info/RECORD"):
        record.unlink()
