"""Compiles core/native into this Python's environment, unless the build there is up to date.

Without a compiler or Python's headers, it prints one line and succeeds, because shoal works without the extension.
It calls the compiler itself, so that it needs no download.
"""

from __future__ import annotations

import hashlib
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Final

SOURCES: Final = Path(__file__).parents[1] / "core/native"
FILE_NAME: Final = "shoal_native.abi3.so"
LINKING: Final = ("-undefined", "dynamic_lookup") if sys.platform == "darwin" else ("-lm",)
FLAGS: Final = ("-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-fvisibility=hidden", *LINKING)


def build(sources: Path, target: Path, compiler: list[str], headers: Path) -> str | None:
    """Bring `target` up to date. If that is impossible, remove it and return the reason."""
    files = sorted(sources.glob("*.[ch]"))
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, files)) + repr(FLAGS).encode()).hexdigest()
    if target.exists() and digest.encode() in target.read_bytes():
        return None
    target.unlink(missing_ok=True)
    if shutil.which(compiler[0]) is None:
        return f"there is no C compiler {compiler[0]!r} (Debian: apt install gcc libc6-dev)"
    if not (headers / "Python.h").exists():
        return "Python's headers are missing (Debian: apt install python3-dev)"
    # Compile to a temporary name and rename afterwards, so that no other process loads a partly written file.
    unfinished = target.with_suffix(f".{os.getpid()}")
    units = [file for file in files if file.suffix == ".c"]
    command = [*compiler, f"-I{headers}", f'-DSOURCE_DIGEST="{digest}"', *units, *FLAGS, "-o", unfinished]
    if subprocess.run(command, check=False).returncode != 0:
        return "the compiler failed with the messages above"
    unfinished.replace(target)
    return None


def main() -> None:
    """Build the extension with the compiler that CC names."""
    target = Path(sysconfig.get_path("platlib")) / FILE_NAME
    compiler = shlex.split(os.environ.get("CC", "")) or ["cc"]
    reason = build(SOURCES, target, compiler, Path(sysconfig.get_path("include")))
    if reason is not None:
        sys.stderr.write(f"continuing without the optional C extension, because {reason}\n")


if __name__ == "__main__":
    main()
