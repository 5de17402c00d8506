"""Decides what a keeper tells its node of the folders in a directory, so that the node can notice a fork."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from struct import error as too_short
from typing import Final

from shoal.model.backup_rounds import FolderFacts
from shoal.storage.backups.layout import Line, Point
from shoal.storage.backups.round_file import members_in
from shoal.storage.backups.selection import Folder
from shoal.storage.transfer.backup_file import members_in_foot
from shoal.storage.transfer.pieces import joined_size, open_joined

_END_BYTES: Final = 32 * 1024


def facts_of(line: Line, last: Point) -> FolderFacts:
    """Describe a folder by its `last` backup. Blocks."""
    members = 0
    with suppress(OSError, too_short), open_joined(last.path) as file:  # The keeper's checks report damage.
        file.seek(max(0, joined_size(last.path) - _END_BYTES))
        members = (members_in if last.kind == "round" else members_in_foot)(file.read())
    return FolderFacts(last.entry, last.made_us, members, path=str(line.path.absolute()))


def was_reported(line: Line, folders: Sequence[Folder]) -> bool:
    """Return whether a node has begun another folder beside this one, and knew then that they had forked.

    Otherwise the name of the other folder has this one as its origin. So the directory itself remembers what was
    reported, even for a node that is restored later.
    """
    return any(each.origins.get(line.history) == 0 and each.line.origin != line.number for each in folders)
