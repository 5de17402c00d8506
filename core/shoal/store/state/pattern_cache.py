"""Finds the patterns that match a stream id, and caches the result for each stream."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final

from shoal.base.wildcard import compile_wildcard

REMEMBERED: Final = 8_192
"""How many stream ids and matches are cached before the cache is cleared."""
SPARE: Final = 64
"""How many patterns without a listener are kept in addition, because consumers often come back soon."""


class Patterns:
    """The known patterns. `wanted` is a live collection of those that have a listener."""

    def __init__(self, wanted: Collection[str]) -> None:
        self._wanted = wanted
        self._known: dict[str, Callable[[str], bool]] = {}
        self._found: dict[str, Sequence[str]] = {}
        self._size = 0

    def want(self, pattern: str) -> None:
        """Add a pattern. It is kept as long as it is in `wanted`."""
        if pattern in self._known:
            return
        if len(self._known) >= 2 * len(self._wanted) + SPARE:
            self._known = {each: self._known[each] for each in self._wanted if each in self._known}
        self._known[pattern] = compile_wildcard(pattern)
        self._forget()

    def of(self, stream_id: str) -> Sequence[str]:
        """The known patterns that match. Some of them may not be wanted any more."""
        found = self._found.get(stream_id)
        if found is None:
            found = [pattern for pattern, matches in self._known.items() if matches(stream_id)]
            if self._size > REMEMBERED:
                self._forget()
            self._found[stream_id] = found
            self._size += 1 + len(found)
        return found

    def _forget(self) -> None:
        self._found.clear()
        self._size = 0
