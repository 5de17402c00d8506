"""Records what the nodes have acknowledged, and compares their copies with that. It does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec


class Stored(msgspec.Struct, frozen=True):
    """An event, as it was acknowledged or as a node returns it."""

    version: int
    position: int
    event_id: str
    event_type: str
    data: Any = None


class Ledger:
    """The acknowledgements of appends that were sent to one stream, one after another."""

    def __init__(self) -> None:
        self.expected: dict[int, Stored] = {}
        """The events that every node must have, in ascending order of their versions."""
        self.overwritten: set[str] = set()
        """The ids of the events that are lost because the stream went back to an earlier version."""

    @property
    def version(self) -> int:
        """The version in the latest acknowledgement, or -1."""
        return next(reversed(self.expected), -1)

    def add(self, event: Stored) -> None:
        """Record an acknowledgement."""
        while self.version >= event.version:
            self.overwritten.add(self.expected.popitem()[1].event_id)
        self.expected[event.version] = event

    def lost_in(self, page: Sequence[Stored]) -> set[str]:
        """Return the ids of the events that are missing or changed between the first and the last event of `page`."""
        found = {event.version: event for event in page}
        return {
            event.event_id
            for version in range(page[0].version, min(page[-1].version, self.version) + 1)
            if (event := self.expected.get(version)) and found.get(version) != event
        }
