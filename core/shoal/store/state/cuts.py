"""What a node keeps in memory about *cuts*, the removals of streams' oldest events, so that few reads ask SQLite."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Final, NamedTuple

from shoal.model.machine.removed_positions import Removed

SELECTIONS_REMEMBERED: Final = 100
NAMES_REMEMBERED: Final = 5_000
"""The limit for the recent cuts, in which each stream, type and tag counts as one name."""
LOGGED_STREAMS: Final = 10_000


class Cut(NamedTuple):
    """`total` is the store's count of removed ids just after the cut, which is the same on all nodes."""

    stream_id: str
    total: int
    removed: Removed

    @property
    def names(self) -> int:
        """How many names the cut holds in memory."""
        return 1 + len(self.removed.types) + len(self.removed.tags)


@dataclass(slots=True)
class LastCut:
    """The last removed position in the streams that `selects` accepts. It has all cuts once it `is_loaded`."""

    selects: Callable[[str], bool]
    position: int = 0
    is_loaded: bool = False


class Removal(NamedTuple):
    """What a stream has lost: the events before `first_version`, of which the last was at `last_position`.

    `remaining` is the number of events that it still had then. `was_emptied` says that it had none at some time, as
    after a delete. The other fields then mean nothing.
    """

    was_emptied: bool
    first_version: int = 0
    last_position: int = 0
    remaining: int = 0


EMPTIED: Final = Removal(was_emptied=True)


class RemovalLog:
    """Collects the deletes and cuts of a store for one reader, which takes them from time to time."""

    def __init__(self) -> None:
        self._streams: dict[str, Removal] | None = {}

    def add(self, stream_id: str, removal: Removal) -> None:
        """Record a removal that the node has applied."""
        if self._streams is not None and self._streams.get(stream_id) != EMPTIED:
            self._streams[stream_id] = removal
            if len(self._streams) > LOGGED_STREAMS:
                self._streams = None

    def take(self) -> dict[str, Removal] | None:
        """Return what each stream has lost since the last call, or None if too many have lost something."""
        streams, self._streams = self._streams, {}
        return streams


class Cuts:
    """The cuts of one store. `total` is its count of removed ids when the node opens it."""

    def __init__(self, total: int) -> None:
        self.of_store = LastCut(lambda _: True)
        self._of_selections: dict[Hashable, LastCut] = {}
        self._recent = deque[Cut]()
        self._names = 0
        self._forgotten_total = total

    def add(self, cut: Cut) -> None:
        """Record a cut that the node has applied."""
        for each in (self.of_store, *self._of_selections.values()):
            if cut.removed.position > each.position and each.selects(cut.stream_id):
                each.position = cut.removed.position
        self._recent.append(cut)
        self._names += cut.names
        while self._names > NAMES_REMEMBERED:
            oldest = self._recent.popleft()
            self._names -= oldest.names
            self._forgotten_total = oldest.total

    def forget_selections(self, stream_id: str) -> None:
        """Drop what depends on a shortened stream that has been deleted, because a deleted stream lacks nothing."""
        self._of_selections = {
            key: each for key, each in self._of_selections.items() if not each.selects(stream_id)
        }

    def of_selection(self, key: Hashable, selects: Callable[[], Callable[[str], bool]]) -> LastCut:
        """Return the record of some streams, which later cuts update. `selects()` gives the test for a new record."""
        if key not in self._of_selections:
            if len(self._of_selections) >= SELECTIONS_REMEMBERED:
                del self._of_selections[next(iter(self._of_selections))]
            self._of_selections[key] = LastCut(selects())
        return self._of_selections[key]

    def since(self, total: int) -> list[Cut] | None:
        """Return the cuts whose total is at least this one, or None if some of them are forgotten."""
        return [cut for cut in self._recent if cut.total >= total] if total > self._forgotten_total else None
