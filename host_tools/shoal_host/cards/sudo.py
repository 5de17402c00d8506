"""Uses the ownership and home directory of the user who called `sudo`. Writing a card usually needs sudo."""

from __future__ import annotations

import os
from pathlib import Path

from shoal.system.ownership import if_supported


def give_to_caller(path: Path) -> None:
    """Under sudo, make the caller the owner of a new file or directory. Raises OSError."""
    user, group = os.environ.get("SUDO_UID", ""), os.environ.get("SUDO_GID", "")
    if os.geteuid() == 0 and user.isdecimal() and group.isdecimal():
        with if_supported():
            os.chown(path, int(user), int(group), follow_symlinks=False)


def expand_home(name: str) -> Path:
    """A path in which `~/` stands for the caller's home directory, and not for root's."""
    if not name.startswith("~/"):
        return Path(name)
    user = os.environ.get("SUDO_USER", "") if os.geteuid() == 0 else ""
    return Path(f"~{user}").expanduser() / name[2:]
