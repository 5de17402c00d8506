"""The record of events that were removed although a subscription still needed them."""

from __future__ import annotations

from typing import Final

import msgspec

# A merged record names at most this many `other_streams`, which limits its size.
NAMED_STREAMS: Final = 1_000


class Loss(msgspec.Struct, omit_defaults=True):
    """What one subscription has lost.

    `first_version` to `last_version` spans the lost events of `stream_id` that were not parked, and is an empty range
    if all were. `parked` counts the parked ones, and `events` is the total. Both include the `other_streams` of a
    merged record. `estimated` says that the count is an upper bound, and `erased` that the cause was a hard delete.
    """

    subscription: str
    stream_id: str
    first_version: int
    last_version: int
    parked: int = 0
    events: int = 0
    other_streams: list[str] = []
    estimated: bool = False
    erased: bool = False

    @classmethod
    def decode(cls, data: bytes) -> Loss:
        """Read a record, and fill in `events`."""
        loss = msgspec.json.decode(data, type=cls)
        # 0 means that the record has no `events`: `encode` sets that default, and `omit_defaults` leaves it out.
        loss.events = loss.events or loss.implied
        return loss

    def encode(self) -> bytes:
        """Return the record, without `events` if the other fields imply it."""
        return msgspec.json.encode(
            msgspec.structs.replace(self, events=0) if self.events == self.implied else self
        )

    @property
    def implied(self) -> int:
        """The number of events in the range of versions, plus the parked ones."""
        return self.last_version + 1 - self.first_version + self.parked

    def add_parked(self, count: int) -> None:
        """Add parked events, which are no part of the range of versions."""
        self.parked += count
        self.events += count

    def add_versions(self, first: int, last: int) -> None:
        """Add the events from version `first` to `last`."""
        self._widen(first, last)
        self.events += last + 1 - first

    def merge(self, other: Loss) -> None:
        """Add another loss of the same subscription."""
        # `erased` stays as it is, because the store merges only losses that agree in it.
        if other.stream_id == self.stream_id and other.first_version <= other.last_version:
            self._widen(other.first_version, other.last_version)
        # This removes repeated names. The first name is this record's own stream, which the slice leaves out.
        names = dict.fromkeys((self.stream_id, *self.other_streams, other.stream_id, *other.other_streams))
        self.other_streams = [*names][1 : NAMED_STREAMS + 1]
        self.parked += other.parked
        self.events += other.events
        self.estimated |= other.estimated

    def _widen(self, first: int, last: int) -> None:
        if self.first_version <= self.last_version:
            first, last = min(first, self.first_version), max(last, self.last_version)
        self.first_version = first
        self.last_version = last
