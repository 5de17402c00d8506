"""Helpers that act for the user who ran sudo, instead of for root. Writing an SD card usually needs sudo."""

from __future__ import annotations

import os
from pathlib import Path

from shoal.base.portable.files import set_owner
from shoal.system.ownership import if_supported, is_root


def give_to_caller(path: Path) -> None:
    """Under sudo, make the user who ran sudo the owner of `path`. Raises OSError."""
    user = os.environ.get("SUDO_UID", "")
    group = os.environ.get("SUDO_GID", "")
    if is_root() and user.isdecimal() and group.isdecimal():
        with if_supported():
            set_owner(path, int(user), int(group))


def expand_home(name: str) -> Path:
    """Expand a leading `~/` to the user's home directory. Under sudo, that user is the one who ran sudo."""
    if not name.startswith("~/"):
        return Path(name)
    user = os.environ.get("SUDO_USER", "") if is_root() else ""
    return Path(f"~{user}").expanduser() / name[2:]
