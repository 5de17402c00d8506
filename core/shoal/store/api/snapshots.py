"""The interface of `store.snapshots`."""

from __future__ import annotations

from typing import Any, Protocol

from shoal.types import (
    Consistency,
    Metadata,
    Snapshot,
)


class Snapshots(Protocol):
    """Saves and loads the state of an aggregate at a version, so that its events need not be replayed."""

    async def save(
        self,
        stream_id: str,
        version: int,
        data: Any,
        metadata: Metadata | None = None,
    ) -> None:
        """Save `data` as the state of the stream at `version`, replacing any earlier snapshot of that version.

        A snapshot may be saved before its stream or version exists, but `Store.aggregate` ignores such a snapshot.
        Raises StreamNotFound if the stream was deleted, StreamTombstoned, and InvalidRequest if the version was
        deleted.
        """

    async def load(self, stream_id: str, *, consistency: Consistency | None = None) -> Snapshot:
        """Return the stream's snapshot with the highest version. Raises NotFound."""

    async def load_at(
        self, stream_id: str, version: int, *, consistency: Consistency | None = None
    ) -> Snapshot:
        """Return the snapshot of exactly this version. Raises NotFound."""

    async def list(self, stream_id: str, *, consistency: Consistency | None = None) -> list[Snapshot]:
        """Return the stream's snapshots, ordered by version."""

    async def delete(self, stream_id: str, *, force: bool = False) -> None:
        """Delete all snapshots of the stream. Does nothing if there are none.

        If events were removed, the last snapshot of each kind that covers them cannot be computed again. Without
        `force` it is kept, with a RemovedEventsWarning.
        """

    async def delete_at(self, stream_id: str, version: int, *, force: bool = False) -> None:
        """Delete the snapshot of that version. Does nothing if there is none. `force` works as in `delete`."""

    async def exists(self, stream_id: str, *, consistency: Consistency | None = None) -> bool:
        """Return whether the stream has a snapshot."""

    async def exists_at(
        self, stream_id: str, version: int, *, consistency: Consistency | None = None
    ) -> bool:
        """Return whether the stream has a snapshot of exactly this version."""
