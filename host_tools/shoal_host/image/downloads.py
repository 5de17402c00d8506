"""Downloads and unpacks Debian's packages and Python's wheels. None of their installation scripts is run."""

from __future__ import annotations

import lzma
import shlex
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path

from shoal_host.image.programs import run
from shoal_host.image.sources import Recipe

_PACKAGE_FIELDS = r"${Package} ${Version} ${Architecture}\n"


def unpack_debian(recipe: Recipe, directory: Path) -> None:
    """Unpack the Debian packages named in `recipe` into `directory/tree`.

    A list of each package's files is written to `directory/packages`.
    """
    (directory / "packages").mkdir()
    describe = (
        'for deb in "$1"/var/cache/apt/archives/*.deb; do '
        f'{{ dpkg-deb --show --showformat={shlex.quote(_PACKAGE_FIELDS)} "$deb" && '
        'dpkg-deb --fsys-tarfile "$deb" | tar --list; } >"$1/../packages/${deb##*/}" || exit; done'
    )
    tree = directory / "tree"
    unpack_packages(
        recipe.suite, recipe.packages, tree, "--architectures=arm64", f"--extract-hook={describe}"
    )
    # Decompress the kernel modules. The image's file systems are compressed anyway, in a format that a board unpacks
    # much faster than XZ.
    for module in list(tree.glob("usr/lib/modules/**/*.ko.xz")):
        module.with_suffix("").write_bytes(lzma.decompress(module.read_bytes()))
        module.unlink()
    run("depmod", "--basedir", tree, kernel_version(tree))


def unpack_packages(suite: str, packages: Iterable[str], tree: Path, *options: str) -> None:
    """Unpack Debian packages and their dependencies into `tree`. `options` are for mmdebstrap. Raises Failure."""
    run(
        "mmdebstrap",
        *("--mode=chrootless", "--variant=extract"),
        "--skip=check/chrootless",  # safe to skip, because no package scripts are run
        "--components=main,non-free-firmware",
        f"--include={','.join(packages)}",
        *(*options, suite, tree),
    )


def kernel_version(tree: Path) -> str:
    """Return the version of the kernel in a tree of unpacked packages."""
    return next((tree / "lib/modules").iterdir()).name


def install_wheels(requirements: Path, python: str, directory: Path, *options: str) -> None:
    """Install arm64 wheels for the Python version `python` into `directory`. Raises Failure."""
    # Accept manylinux wheels up to the board's glibc: 2.36 in Debian 12, which has Python 3.11, and 2.41 in Debian 13.
    glibc_minor = 36 if python == "3.11" else 41
    platforms = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, glibc_minor + 1))]
    run(
        sys.executable,
        *("-P", Path(__file__).with_name("board_pip.py"), python),
        *("install", "--quiet", "--no-compile", "--only-binary=:all:"),
        f"--python-version={python}",
        *(f"--platform={name}_aarch64" for name in platforms),
        *("--target", directory, "--requirement", requirements, *options),
        env={"PIP_CONSTRAINT": ""},
    )
    # Remove the files that differ between build machines. The scripts in bin/ contain the path of this machine's
    # Python, and the RECORD files contain the scripts' checksums.
    if (directory / "bin").exists():
        shutil.rmtree(directory / "bin")
    for record in directory.glob("*.dist-info/RECORD"):
        record.unlink()
