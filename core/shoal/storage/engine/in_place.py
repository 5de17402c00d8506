"""Notices when the files of a running node are deleted or replaced.

Writes to an open file still succeed then, so the node would acknowledge events that no later start can find.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from shoal.base.portable.files import open_file, read_at
from shoal.errors import StorageError
from shoal.storage.disk.files import inode_of
from shoal.storage.engine.engine import Engine

THOROUGH_MS: Final = 5
"""The least time between two full checks. In between, only the inode of the journal's segment is checked."""


class InPlace:
    """Checks a node's files after each sync of its journal, on the thread that appends."""

    def __init__(self, engine: Engine, segment: Path, now_ms: Callable[[], int]) -> None:
        self._engine = engine
        self._now_ms = now_ms
        self._segment = segment
        self._inode = inode_of(segment)
        self._written = (0, b"")
        self._checked_ms = now_ms() - THOROUGH_MS

    def synced(self, segment: Path, offset: int, beginning: bytes) -> None:
        """Raise StorageError unless a later start would find the batch that has this `beginning` at `offset`."""
        inode = inode_of(segment)
        if segment != self._segment:
            self._segment = segment
            self._inode = inode
            self._written = (0, b"")
        if inode is None or inode != self._inode:
            raise _gone(segment)
        if (now_ms := self._now_ms()) - self._checked_ms < THOROUGH_MS:
            return
        # An older copy that was written over the segment has the same inode, but lacks the batches since.
        # So the batch of the previous full check is read back.
        at, expected = self._written
        descriptor = open_file(segment, os.O_RDONLY)
        try:
            if read_at(descriptor, len(expected), at) != expected:
                raise _gone(segment)
        finally:
            os.close(descriptor)
        stores = tuple(self._engine.stores.values())  # a copy, since the writer's thread may add a store
        for database in (self._engine.catalog, *(store.db for store in stores)):
            if database.is_displaced():
                raise _gone(f"{database.path} or its write-ahead log")
        self._checked_ms = now_ms
        self._written = (offset, beginning)


def _gone(path: Path | str) -> StorageError:
    return StorageError(
        f"{path} was deleted, moved or replaced while the node ran, so the node accepts nothing more. Put the whole "
        "data directory back or restore a backup, and then start the node again"
    )
