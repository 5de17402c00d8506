"""The key that encrypts the secrets in a directory of backups. It is 64 hexadecimal digits, and the calls block."""

from __future__ import annotations

import re
import secrets
from contextlib import suppress
from pathlib import Path
from typing import Final

from shoal.errors import ConfigError
from shoal.system.durable import write_durably
from shoal.system.text_files import read_text

KEY_PATTERN: Final = r"^[0-9a-f]{64}$"


def read_key(file: Path) -> str:
    """Read a key, however an editor has saved it. Raises ConfigError and OSError."""
    with file.open("rb") as source:
        try:
            key = "".join(read_text(source.read(4096)).split()).lower()
            if not re.match(KEY_PATTERN, key):
                raise ValueError(
                    "a backup key is the 64 hexadecimal digits that shoal generates if its file is missing"
                )
        except ValueError as error:
            raise ConfigError(str(file), str(error)) from None
    return key


def ensure_key(file: Path) -> str:
    """Read a key, which is generated if its file is missing. Raises ConfigError and OSError."""
    if not file.exists() and not file.is_symlink():
        save_key(file, secrets.token_hex(32))
    return read_key(file)


def keep_former_key(file: Path, new_key: str, former_data: Path) -> None:
    """Copy the key that `new_key` is about to replace to the data that it belongs to. Raises OSError."""
    with suppress(FileNotFoundError, ConfigError):  # a missing or damaged key opens nothing
        # The keys are equal if an interrupted restore has replaced the file already.
        if (key := read_key(file)) != new_key:
            save_key(former_data / "backup-key", key)


def save_key(file: Path, key: str) -> None:
    """Write a key durably. Raises OSError."""
    write_durably(file, f"{key}\n".encode())
