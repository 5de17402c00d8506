"""The interface through which a store writes events to archives before it removes them."""

from __future__ import annotations

from typing import NamedTuple, Protocol

from shoal.errors import Unavailable
from shoal.types import Event


class ArchiveUnavailable(Unavailable):
    """An archive cannot be written now. `facts["archive"]` is its name."""


class Archived(NamedTuple):
    """Consecutive events of one stream, to be written to an archive.

    `recreated_from` is the stream's first version after it was last deleted, or 0 if it was never deleted.
    """

    store: str
    history: str
    recreated_from: int
    events: list[Event]


class Archives(Protocol):
    """The archive directories in a node's configuration, by name."""

    def require(self, name: str, *, everywhere: bool = False) -> None:
        """Raise InvalidRequest unless the archive is configured on this node.

        With `everywhere`, the archive must be configured on every node that can become the leader. Raises Unavailable
        if the archives of such a node are unknown.
        """

    async def check(self, name: str) -> None:
        """Raise ArchiveUnavailable unless the directory is mounted, writable and responds."""

    async def write(self, name: str, archived: Archived) -> None:
        """Return once the events are durable in the archive and were read back. Raises ArchiveUnavailable."""

    async def problem(self, name: str) -> str | None:
        """Return why the archive cannot be written, or None."""
