"""The command that adds one of shoal's extras to the running installation."""

from __future__ import annotations

import os
import re
import sys
from importlib.util import find_spec
from pathlib import Path


def install_command(extra: str) -> str:
    """Return a shell command that installs the libraries of `extra` for this Python. This reads files.

    The command names the libraries and never shoal, because that name belongs to someone else in the public index. It
    therefore works wherever shoal came from, and leaves its release as it is.
    """
    from importlib import metadata

    try:
        installed = metadata.distribution("shoal")
    except metadata.PackageNotFoundError:
        return f"pip install '.[{extra}]'  # in your clone of the repository"
    marker = re.compile(rf"(;| and) extra == '{extra}'$")
    libraries = [marker.sub("", each) for each in installed.requires or () if marker.search(each)]
    if find_spec("pip") is None:  # uv makes environments without pip
        command = ["uv", "pip", "install", "--python", sys.executable, *libraries]
    else:
        command = [sys.executable, "-m", "pip", "install", *libraries]
    if _needs_root(Path(str(installed.locate_file("")))):
        command.insert(0, "sudo")
    # Double quotes work in the shells of Windows too, and a marker has single ones.
    return " ".join(f'"{word}"' if re.search(r"[^\w./:\\-]", word) else word for word in command)


def _needs_root(packages: Path) -> bool:
    # After `sudo shoal`, this process may write to root's directory, but the user's shell may not.
    return not os.access(packages, os.W_OK) or ("SUDO_UID" in os.environ and packages.stat().st_uid == 0)
