"""Keeps track of how a copy differs from its original, so that the command can say it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from shoal.store.common.imports import Placed
from shoal.types import Event

NotKept = Literal["unselected", "deletes", "removed_names", "order", "appends"]


class Differences:
    """The differences that one import has found, in all its files."""

    def __init__(self) -> None:
        self.renumbered: set[str] = set()
        """The streams in which an event has another version than in its file."""
        self.unverified: set[str] = set()
        """The streams that were continued, although the file does not show that their earlier events fit."""
        self.without_beginning: set[str] = set()
        """The streams that lack their first events, although the store has no record of that."""
        self.with_deleted_events: set[str] = set()
        """The streams that still have events which the original has deleted."""
        self.other_times: set[str] = set()
        """The streams whose events count as known by their ids, although the store has them at other times."""
        self.not_kept: set[NotKept] = set()
        # The order differs if a new event came, in the original, before one that the store had already. These are
        # positions in the original: the lowest of this file's new events, the highest of those, and the highest of all
        # that were stored before.
        self._first_new: int | None = None
        self._last_new = 0
        self._last_earlier = 0
        self._stored_through = 0
        """The position in this store of the last new event."""

    def begin_file(self) -> None:
        """Count the events of the files so far as stored before."""
        self._last_earlier = max(self._last_earlier, self._last_new)
        self._first_new = None

    def add_batch(self, events: Sequence[Event], placed: Placed) -> None:
        """Examine a batch that was stored."""
        self.renumbered.update(
            event.stream_id
            for event, version in zip(events, placed.versions, strict=True)
            if event.version != version
        )
        known = {*placed.known}
        # After a lost response, the repeat finds all events known. They then lie after the last new one.
        if len(known) == len(events) and 0 < self._stored_through < placed.position:
            known.clear()
        if new := [event.position for at, event in enumerate(events) if at not in known]:
            self._first_new = min(new) if self._first_new is None else self._first_new
            self._last_new = max(self._last_new, *new)
            self._stored_through = placed.position
        self._add_earlier(max((events[at].position for at in known), default=0))

    def add_known(self, event: Event, version: int | None) -> None:
        """Examine an event that the store had already. Its `version` there is None if that is not known."""
        if version not in {None, event.version}:
            self.renumbered.add(event.stream_id)
        self._add_earlier(event.position)

    def _add_earlier(self, position: int) -> None:
        self._last_earlier = max(self._last_earlier, position)
        if self._first_new is not None and self._first_new < self._last_earlier:
            self.not_kept.add("order")
