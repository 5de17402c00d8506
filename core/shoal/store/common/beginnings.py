"""What an export asks about removed events: where they make its streams begin, and which types and tags they had."""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta

from shoal.model.reads.snapshot_kinds import serves_aggregate
from shoal.types import MAX_VERSION, Snapshot

MOST_STREAMS: Final = 1_000
"""How many streams one request may name."""
SNAPSHOT_BYTES: Final = 1024 * 1024
"""An answer ends with the snapshot that reaches this total. The caller asks again for the remaining streams."""
PAGE_NAMES: Final = 5_000

_Number = Annotated[int, Meta(ge=0, le=MAX_VERSION)]


class FirstEvent(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The first event that an export has of a stream. A snapshot may include events up to the position `through`."""

    stream_id: str
    version: _Number
    through: _Number


class Start(NamedTuple):
    """Where a shortened stream begins. If that is at the `FirstEvent`, a `snapshot` may cover the removed events.

    `recreated` says that the stream was deleted, and began again with the `FirstEvent`. For version 0, it says that
    the stream exists and was never deleted. `returned_through` is the last position at which an undone delete has
    brought events back to the stream, or 0.
    """

    begins_at: int | None = None
    snapshot: Snapshot | None = None
    recreated: bool = False
    returned_through: int = 0

    @property
    def size_bytes(self) -> int:
        """The size of the snapshot."""
        snapshot = self.snapshot
        return 0 if snapshot is None else len(snapshot.data_raw) + len(snapshot.metadata_raw or b"")


class RemovedPage(msgspec.Struct, frozen=True):
    """Some of the types and tags of the events that retention or scavenging has removed from any stream.

    An empty type stands for placeholders of lost events. `next` is the `after` of the next page, or null on the last
    one. Only the first page says whether the store `has_deleted_streams`.
    """

    types: list[str]
    tags: list[str]
    has_deleted_streams: bool
    next: str | None


def preference(snapshot: Snapshot) -> tuple[bool, int]:
    """Sort first the snapshot that an export should carry, which is the latest.

    A snapshot of a program's own state is preferred to one of the built-in aggregate, so that an import learns that a
    program depends on the missing events.
    """
    return serves_aggregate(snapshot), -snapshot.version
