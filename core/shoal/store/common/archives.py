"""The interface through which a store writes events to archives before it removes them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple, Protocol

from shoal.base.findings import Finding
from shoal.errors import Unavailable
from shoal.types import Event


class ArchiveUnavailable(Unavailable):
    """An archive cannot be written now. `facts["archive"]` is its name."""


class StreamNotArchived(ArchiveUnavailable):
    """The write of one stream has failed, and the archive may still take those of other streams."""


class Archived(NamedTuple):
    """Consecutive events of one stream, to be written to an archive.

    `recreated_from` is the stream's first version after it was last deleted, or 0 if it was never deleted.
    """

    store: str
    history: str
    recreated_from: int
    events: list[Event]


class ErasedStreams(NamedTuple):
    """The erased streams of one store, and all history ids under which that store may have archived them."""

    store: str
    histories: Sequence[str]
    stream_ids: Collection[str]


class Archives(Protocol):
    """The archive directories in a node's configuration, by name."""

    def require(self, name: str, *, everywhere: bool = False) -> None:
        """Raise InvalidRequest unless the archive is configured on this node.

        With `everywhere`, it must also be configured on every node that can become the leader. Raises Unavailable if it
        is not known which archives one of those nodes has.
        """

    async def check(self, name: str) -> None:
        """Raise ArchiveUnavailable unless the directory of the archive `name` is mounted, writable and responsive."""

    async def write(self, name: str, archived: Archived) -> None:
        """Write the events durably to the archive, and read them back as a check. Raises ArchiveUnavailable."""

    async def problem(self, name: str) -> Finding | None:
        """Return the reason why the archive `name` is not writable, or None if it is writable."""
