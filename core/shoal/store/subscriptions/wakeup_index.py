"""Finds the subscriptions that a new row may match, among those that wait for new events.

An append is looked up by its stream, type and tags, so its cost does not depend on subscriptions that wait for others.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from shoal.model.machine.stored_ids import decode_tags
from shoal.model.rows import Row
from shoal.store.state.pattern_cache import Patterns

Routes = Sequence[tuple[str, str]]
"""Pairs of kind and key.

They are ("stream", id), ("type", name), ("tag", name), ("prefix", beginning of a stream id), ("pattern", wildcard for a
stream id), or ("any", "").
"""


class Listener(Protocol):
    """Waits for new rows."""

    def receive(self, row: Row) -> None:
        """Called for a row that may match, possibly more than once."""


class Exchange:
    """The listeners by route. `join` and `leave` must not be called while a listener is being called."""

    def __init__(self) -> None:
        self._listeners: dict[str, dict[str, dict[Listener, None]]] = {
            kind: {} for kind in ("stream", "type", "tag", "prefix", "pattern", "any")
        }
        self._patterns = Patterns(self._listeners["pattern"])
        self._lengths: dict[int, int] = {}
        self._count = 0

    def join(self, routes: Routes, listener: Listener) -> None:
        """Call the listener for every row that matches one of these routes."""
        self._count += 1
        for kind, key in routes:
            listeners = self._listeners[kind].setdefault(key, {})
            if kind == "prefix" and not listeners:
                self._lengths[len(key)] = self._lengths.get(len(key), 0) + 1
            elif kind == "pattern":
                self._patterns.want(key)
            listeners[listener] = None

    def leave(self, routes: Routes, listener: Listener) -> None:
        """Stop calling the listener."""
        self._count -= 1
        for kind, key in routes:
            listeners = self._listeners[kind][key]
            del listeners[listener]
            if listeners:
                continue
            del self._listeners[kind][key]
            if kind == "prefix":
                self._lengths[len(key)] -= 1
                if not self._lengths[len(key)]:
                    del self._lengths[len(key)]

    def appended(self, rows: Sequence[Row]) -> None:
        """Call the listeners that wait for one of these new rows."""
        if not self._count:
            return
        of_stream, of_type, of_tag = (self._listeners[kind] for kind in ("stream", "type", "tag"))
        of_prefix, of_pattern = self._listeners["prefix"], self._listeners["pattern"]
        everything = self._listeners["any"].get("", ())
        for row in rows:
            stream_id = row[0]
            if stream_id in of_stream:
                _tell(of_stream[stream_id], row)
            if row[4] in of_type:
                _tell(of_type[row[4]], row)
            if of_tag and row[10] is not None:
                for tag in decode_tags(row[10]):
                    if tag in of_tag:
                        _tell(of_tag[tag], row)
            for length in self._lengths:
                if stream_id[:length] in of_prefix:
                    _tell(of_prefix[stream_id[:length]], row)
            for pattern in self._patterns.of(stream_id) if of_pattern else ():
                if pattern in of_pattern:
                    _tell(of_pattern[pattern], row)
            for listener in everything:
                listener.receive(row)


def _tell(listeners: dict[Listener, None], row: Row) -> None:
    for listener in listeners:
        listener.receive(row)
