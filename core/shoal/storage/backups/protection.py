"""Reads whether the node of a backup asked for a token. Every call blocks."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from struct import error as too_short
from typing import Final

from shoal.storage.backups.layout import Point
from shoal.storage.backups.round_file import needs_token_in
from shoal.storage.transfer.backup_file import BackupFile, foot_in
from shoal.storage.transfer.pieces import joined_size, open_joined

_FOOT_BYTES: Final = 512 * 1024
"""This is more than the footer of a node with the highest possible number of stores."""


def needs_token(backups: Sequence[BackupFile], rounds: Sequence[Path]) -> bool:
    """Return whether the result of restoring these files must ask for a token.

    The last file that says so decides. A later one may say nothing, because a member with an earlier release made it.
    """
    of_rounds = (needs_token_in(path.read_bytes()) for path in reversed(rounds))
    stated = chain(of_rounds, (each.foot.needs_token for each in reversed(backups)))
    return next((each for each in stated if each is not None), False)


def states_need_of_token(point: Point) -> bool:
    """Return whether this file says that its node asked for a token. Only a round is read in full."""
    with suppress(OSError, too_short), open_joined(point.path) as file:  # The keeper's checks report damage.
        if point.kind == "round":
            return bool(needs_token_in(file.read()))
        file.seek(max(0, joined_size(point.path) - _FOOT_BYTES))
        return bool((foot := foot_in(file.read())) and foot.needs_token)
    return False
