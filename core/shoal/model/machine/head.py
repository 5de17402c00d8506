"""The head of a stream."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from shoal.errors import StreamNotFound, StreamTombstoned
from shoal.model.machine.commands import Write
from shoal.model.machine.deleted_ids import Deletion
from shoal.types import NO_STREAM


class Head(msgspec.Struct, frozen=True, gc=False):
    """The replicated state of a stream: its last version, its first readable version, and its tombstone flag.

    The store remembers the ids of removed events, to detect a late retry of an append. `deletion` determines when it
    forgets those ids. If `deletion` is None, it never does.
    """

    version: int
    visible_from: int = 0
    tombstoned: bool = False
    deletion: Deletion | None = None

    @property
    def live(self) -> bool:
        """Whether the stream has readable events."""
        return self.visible_from <= self.version and not self.tombstoned

    @property
    def actual(self) -> int:
        """The version that users see: -1 if the stream does not exist or is deleted."""
        return self.version if self.live else NO_STREAM

    @property
    def recreated_from(self) -> int:
        """The first version that was appended after the stream was last deleted.

        The event at that version may since have been removed.
        """
        recorded = None if self.deletion is None else self.deletion.recreated_from
        return self.visible_from if recorded is None else recorded

    @property
    def begins_at(self) -> int | None:
        """The first readable version if the stream's oldest events were removed, otherwise None."""
        return self.visible_from if self.visible_from > self.recreated_from else None

    @property
    def removed_ids(self) -> int:
        """The store's count of removed ids just after the stream's latest delete or cut, or 0."""
        return 0 if self.deletion is None else self.deletion.total

    def versions_from(self, start: int | None, *, backward: bool) -> tuple[int, int]:
        """Return the lowest and the highest version that a read from `start` may return."""
        low, high = self.visible_from, self.version
        if start is None:
            return low, high
        return (low, min(start, high)) if backward else (max(start, low), high)


def require_live(stream_id: str, head: Head | None) -> Head:
    """Return `head` if the stream has readable events. Raises StreamTombstoned, StreamNotFound."""
    if head is not None and head.tombstoned:
        raise StreamTombstoned(stream_id)
    if head is None or not head.live:
        raise StreamNotFound(stream_id)
    return head


def successive_heads(writes: Iterable[Write], heads: Iterable[Head | None]) -> Iterator[Head]:
    """For each write, yield its stream's head (latest version) as it is just before that write."""
    advanced_heads: dict[str, Head] = {}
    for write, stored_head in zip(writes, heads, strict=True):
        head = advanced_heads.get(write.stream_id) or stored_head or Head(NO_STREAM)
        yield head
        advanced_heads[write.stream_id] = msgspec.structs.replace(
            head, version=head.version + len(write.events)
        )
