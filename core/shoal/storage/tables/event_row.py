"""A row of the event table, for the code that checks rows outside a node's own queries."""

from __future__ import annotations

from typing import Any, Generic, TypeVar

import msgspec

_Chain = TypeVar("_Chain", bound=bytes | None)


class EventRow(msgspec.Struct, Generic[_Chain], frozen=True, gc=False):
    """The columns in their order. Files and backups of feature level 1 lack the last one."""

    position: int
    stream: int
    version: int
    type: int | str
    event_id: bytes | str
    own_id: int
    epoch_us: int
    reading_us: int | None
    data: bytes
    content_type: str | None
    metadata: bytes | None
    metadata_type: str | None
    tags: bytes | None
    chain: _Chain
    occurred_us: int | None = None

    @property
    def reading(self) -> int:
        """The clock's reading, which the row leaves out if it equals `epoch_us`."""
        return self.epoch_us if self.reading_us is None else self.reading_us

    def hashed(self, stream_id: str | None, event_type: str | None) -> tuple[Any, ...]:
        """Return the leading fields of the event's `Row`, which its hash covers."""
        content = (self.data, self.content_type, self.metadata, self.metadata_type, self.tags)
        return (stream_id, self.version, self.position, self.event_id, event_type, self.epoch_us, *content)
