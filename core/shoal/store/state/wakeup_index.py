"""Finds the waiting subscriptions and tails that a new row may match.

The lookup is by stream, type and tags, so those that wait for other events do not slow down an append.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final, Protocol

from shoal.base.wildcard import compile_wildcard
from shoal.model.delivery.selectors import Routes
from shoal.model.machine.stored_ids import decode_tags
from shoal.model.rows import EVENT_TYPE, STREAM_ID, TAGS, Row


class Listener(Protocol):
    """A subscriber that `WakeupIndex` notifies of new rows."""

    def receive(self, row: Row) -> None:
        """Handle a new event row that may match this listener's selector. The same row may arrive more than once."""


MAX_CACHED: Final = 8_192
"""The maximum size of `PatternCache`, in which each stream id and each pattern cached for it counts as one.

The cache is cleared when it is full.
"""
SPARE: Final = 64
"""How many unused stream patterns stay compiled, in case their consumers reconnect soon."""


class PatternCache:
    """Caches, for each stream id, the stream patterns that match it.

    `wanted` holds the patterns for which a consumer is currently waiting. The caller keeps it up to date.
    """

    def __init__(self, wanted: Collection[str]) -> None:
        self._wanted = wanted
        self._known: dict[str, Callable[[str], bool]] = {}
        self._found: dict[str, Sequence[str]] = {}
        self._size = 0

    def add(self, pattern: str) -> None:
        """Compile a stream pattern and cache it. Patterns that no subscription waits for may be evicted later."""
        if pattern in self._known:
            return
        if len(self._known) >= 2 * len(self._wanted) + SPARE:
            self._known = {each: self._known[each] for each in self._wanted if each in self._known}
        self._known[pattern] = compile_wildcard(pattern)
        self._forget()

    def of(self, stream_id: str) -> Sequence[str]:
        """Return the cached stream patterns that match `stream_id`. Some may no longer be used by any subscription."""
        found = self._found.get(stream_id)
        if found is None:
            found = [pattern for pattern, matches in self._known.items() if matches(stream_id)]
            if self._size > MAX_CACHED:
                self._forget()
            self._found[stream_id] = found
            self._size += 1 + len(found)
        return found

    def _forget(self) -> None:
        self._found.clear()
        self._size = 0


class WakeupIndex:
    """Finds the listeners that wait for a new event, by looking up the event's stream, type and tags.

    A listener must not call `join` or `leave` from its `receive` method.
    """

    def __init__(self) -> None:
        self._listeners: dict[str, dict[str, dict[Listener, None]]] = {
            kind: {} for kind in ("stream", "type", "tag", "prefix", "pattern", "any")
        }
        self._patterns = PatternCache(self._listeners["pattern"])
        self._lengths: dict[int, int] = {}
        """How many of the awaited prefixes have each length. A row then needs only one lookup for each length."""
        self._count = 0

    def join(self, routes: Routes, listener: Listener) -> None:
        """Register `listener` to be called for every new row that matches one of `routes`."""
        self._count += 1
        for kind, key in routes:
            listeners = self._listeners[kind].setdefault(key, {})
            if kind == "prefix" and not listeners:
                self._lengths[len(key)] = self._lengths.get(len(key), 0) + 1
            elif kind == "pattern":
                self._patterns.add(key)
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

    def listeners_on(self, routes: Routes) -> int:
        """Return how many listeners these routes have, added up."""
        return sum(len(self._listeners[kind].get(key, ())) for kind, key in routes)

    def appended(self, rows: Sequence[Row]) -> None:
        """Notify each listener that is waiting for events of the kind found in these new rows."""
        if not self._count:
            return
        of_stream, of_type, of_tag = (self._listeners[kind] for kind in ("stream", "type", "tag"))
        of_prefix = self._listeners["prefix"]
        of_pattern = self._listeners["pattern"]
        everything = self._listeners["any"].get("", ())
        for row in rows:
            stream_id = row[STREAM_ID]
            if stream_id in of_stream:
                _notify(of_stream[stream_id], row)
            if row[EVENT_TYPE] in of_type:
                _notify(of_type[row[EVENT_TYPE]], row)
            if of_tag and row[TAGS] is not None:
                for tag in decode_tags(row[TAGS]):
                    if tag in of_tag:
                        _notify(of_tag[tag], row)
            for length in self._lengths:
                if stream_id[:length] in of_prefix:
                    _notify(of_prefix[stream_id[:length]], row)
            for pattern in self._patterns.of(stream_id) if of_pattern else ():
                if pattern in of_pattern:
                    _notify(of_pattern[pattern], row)
            for listener in everything:
                listener.receive(row)


def _notify(listeners: dict[Listener, None], row: Row) -> None:
    for listener in listeners:
        listener.receive(row)
