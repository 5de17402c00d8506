"""Runs the external programs for building and emulating images, and says how to install missing ones."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from shoal.base.portable.machine import require_linux
from shoal_host.terminal.exits import USAGE, Failure

DEBIAN_PACKAGES: Final = {
    "aarch64-linux-gnu-gcc": "gcc-aarch64-linux-gnu",
    "depmod": "kmod",
    "genimage": "genimage",
    "mcopy": "mtools",
    "mkfs.vfat": "dosfstools",
    "mkimage": "u-boot-tools",
    "mksquashfs": "squashfs-tools",
    "mmdebstrap": "mmdebstrap",
    "modprobe": "kmod",
    "qemu-system-aarch64": "qemu-system-arm",
    "unsquashfs": "squashfs-tools",
}


def require(*names: str) -> None:
    """Raise Failure if any of these programs is missing. The message gives the command to install them."""
    missing = [name for name in names if shutil.which(name, path=_search_path()) is None]
    if missing:
        require_linux(f"this step, which runs {missing[0]},")
        packages = " ".join(sorted({DEBIAN_PACKAGES.get(name, name) for name in missing}))
        raise Failure(f"this needs {', '.join(missing)}. On Debian: sudo apt install {packages}", USAGE)


def run(program: str, *arguments: object, cwd: Path | None = None, env: Mapping[str, str] = {}) -> str:
    """Run a program and return its output. `env` is added to the environment. Raises Failure."""
    require(program)
    done = subprocess.run(
        [program, *map(str, arguments)],
        cwd=cwd,
        env={**os.environ, "PATH": _search_path(), "TZ": "UTC", "LC_ALL": "C.UTF-8", **env},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        umask=0o022,
        check=False,
    )
    if done.returncode != 0:
        last_lines = (done.stderr or done.stdout).strip().splitlines()[-8:]
        raise Failure(f"{Path(program).name} failed: {' | '.join(last_lines)}")
    return done.stdout


def _search_path() -> str:
    """Return PATH plus the sbin directories, where Debian keeps some programs that need no privileges."""
    return os.pathsep.join((os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"))
