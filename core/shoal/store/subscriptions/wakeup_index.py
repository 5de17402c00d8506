"""Finds the waiting subscriptions that a new row may match.

The lookup is by stream, type and tags, so subscriptions that wait for other events do not slow down an append.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final, Protocol

from shoal.base.wildcard import compile_wildcard
from shoal.model.machine.stored_ids import decode_tags
from shoal.model.rows import EVENT_TYPE, STREAM_ID, TAGS, Row

Routes = Sequence[tuple[str, str]]
"""The (kind, key) pairs that select rows for a listener, such as ("stream", id), ("tag", name) or ("any", "")."""


class Listener(Protocol):
    """A subscriber that `WakeupIndex` notifies of new rows."""

    def receive(self, row: Row) -> None:
        """Handle a new row that may match. The same row may be delivered more than once."""


MAX_CACHED: Final = 8_192
"""The size limit of `PatternCache`, counting both stream ids and their matching patterns.

The cache is cleared when it is full.
"""
SPARE: Final = 64
"""How many stream patterns stay compiled without a listener, since a consumer often reconnects soon."""


class PatternCache:
    """Caches, for each stream id, the stream patterns that match it.

    `wanted` is a live view of the patterns that currently have a listener.
    """

    def __init__(self, wanted: Collection[str]) -> None:
        self._wanted = wanted
        self._known: dict[str, Callable[[str], bool]] = {}
        self._found: dict[str, Sequence[str]] = {}
        self._size = 0

    def add(self, pattern: str) -> None:
        """Compile and add a stream pattern. It stays compiled at least as long as it has a listener."""
        if pattern in self._known:
            return
        if len(self._known) >= 2 * len(self._wanted) + SPARE:
            self._known = {each: self._known[each] for each in self._wanted if each in self._known}
        self._known[pattern] = compile_wildcard(pattern)
        self._forget()

    def of(self, stream_id: str) -> Sequence[str]:
        """Return the known patterns that match `stream_id`, including any that no longer have a listener."""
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
    """Finds the listeners to wake for a new event, by keys such as its stream, type or tags.

    Do not call `join` or `leave` from a listener's `receive`.
    """

    def __init__(self) -> None:
        self._listeners: dict[str, dict[str, dict[Listener, None]]] = {
            kind: {} for kind in ("stream", "type", "tag", "prefix", "pattern", "any")
        }
        self._patterns = PatternCache(self._listeners["pattern"])
        self._lengths: dict[int, int] = {}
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

    def appended(self, rows: Sequence[Row]) -> None:
        """Call the listeners that wait for one of these new rows."""
        if not self._count:
            return
        of_stream, of_type, of_tag = (self._listeners[kind] for kind in ("stream", "type", "tag"))
        of_prefix, of_pattern = self._listeners["prefix"], self._listeners["pattern"]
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
