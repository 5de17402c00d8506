"""Compiles Python modules and the C extension for a firmware image.

The build host may differ from the board in both its Python version and its processor.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from shoal_host.image.downloads import unpack_packages
from shoal_host.image.programs import run
from shoal_host.image.sources import NATIVE_SOURCES, recipe

C_COMPILER: Final = "aarch64-linux-gnu-gcc"
HOST_PYTHON: Final = "tree/usr/bin/host-python"

# This script starts the downloaded Python with the downloaded loader and libraries, because the host's C library may be
# too old. --argv0 makes `sys.executable` point to the script, so child processes use it too.
_LAUNCHER: Final = """#!/bin/sh
usr=$(readlink -f "$0")
usr=${{usr%/bin/*}}
exec "$usr/{loader}" --library-path "$usr/{loader.parent}" --argv0 "$0" "$usr/bin/python3" "$@"
"""


def unpack_host_python(directory: Path) -> None:
    """Unpack a build of the image's Python version that runs on this machine, as `directory / HOST_PYTHON`."""
    usr = directory / "tree/usr"
    unpack_packages(recipe().suite, ("python3",), usr.parent)
    loader = next(usr.glob("lib/*-linux-gnu*/ld*.so.*")).relative_to(usr)
    (directory / HOST_PYTHON).write_text(_LAUNCHER.format(loader=loader))
    (directory / HOST_PYTHON).chmod(0o755)


def compile_python(python: Path, root: Path, *paths: Path) -> None:
    """Precompile the modules under `paths`, since a board's read-only root cannot cache bytecode. Raises Failure."""
    options = ("-q", "-f", "--invalidation-mode=unchecked-hash", "-s", root, "-p", "/")
    env = {"PYTHONHASHSEED": "0", "PYTHONPYCACHEPREFIX": "", "PYTHONHOME": "", "PYTHONOPTIMIZE": ""}
    run(str(python), "-B", "-P", "-S", "-m", "compileall", *options, *paths, env=env)


def compile_extension(tree: Path, directory: Path) -> None:
    """Compile the C extension of `shoal.accel` into `directory`, with the headers in `tree`. Raises Failure."""
    headers = (tree / "usr/include" / name for name in (f"python{recipe().python}", "aarch64-linux-gnu", ""))
    output = directory / "shoal_native.abi3.so"
    run(
        C_COMPILER,
        *("-shared", "-fPIC", "-O2", "-s", "-fvisibility=hidden"),
        "-ffp-contract=off",  # a fused multiply-add would round differently from the Python fallback
        # Do not link against the board's C library, which an older linker on the build machine cannot read. At run
        # time, Python has already loaded that library.
        "-nostdlib",
        *(f"-I{path}" for path in headers),
        *sorted(path.name for path in NATIVE_SOURCES.glob("*.c")),
        *("-o", output),
        cwd=NATIVE_SOURCES,
    )
    output.chmod(0o644)
