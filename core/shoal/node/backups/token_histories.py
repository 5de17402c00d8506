"""Remembers the histories whose tokens a node has had, so that a restore brings back none that it has revoked since."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import msgspec

from shoal.system.durable import write_durably
from shoal.system.node_files import TOKEN_HISTORIES_FILE

_MOST: Final = 1_000


def note_histories(data_dir: Path, *histories: str) -> tuple[str, ...]:
    """Durably add histories, and return all that are known, with these at the end. Blocks, and raises OSError."""
    file = data_dir / TOKEN_HISTORIES_FILE
    # A damaged file still yields what can be read, and so never prevents a restore.
    known = re.findall(r'"([0-9a-f]{16})"', file.read_text("ascii", "replace")) if file.exists() else []
    noted = [*(each for each in known if each not in histories), *dict.fromkeys(histories)][-_MOST:]
    if noted != known:
        write_durably(file, msgspec.json.encode(noted))
    return tuple(noted)
