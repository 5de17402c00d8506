"""The streams that an output sends, and how its subscription stores them."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from shoal.base.wildcard import covers, overlap
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.machine.commands import Definition
from shoal.model.reads.query import ScopedFilter, compile_filter
from shoal.types import EventFilter


class StreamChoice(msgspec.Struct, frozen=True, omit_defaults=True):
    """The streams that match `stream_pattern`, and none of the patterns in `exclude`."""

    stream_pattern: str | None = None
    exclude: tuple[str, ...] = ()

    @classmethod
    def of(cls, definition: Definition) -> StreamChoice:
        """Return the choice of a subscription that has the type `all` or `event_pattern`."""
        selector = msgspec.json.decode(definition.selector, type=StreamChoice | str | None)
        return selector if isinstance(selector, StreamChoice) else cls(selector)

    def as_selector(self, of_type: str) -> bytes:
        """Return the selector with which a subscription of either type makes this choice."""
        if of_type == "event_pattern" and not self.exclude:
            return msgspec.json.encode(self.pattern)
        return msgspec.json.encode(self if self.stream_pattern or self.exclude else None)

    @property
    def pattern(self) -> str:
        """A pattern that all chosen streams match."""
        return self.stream_pattern or "*"

    @property
    def selection(self) -> EventFilter:
        """The filter for reads."""
        system = self.pattern.startswith(SYSTEM_PREFIX)
        if self.exclude:
            # Only a read with a pattern limits the rows that it scans, and nearly all of them may be excluded.
            return ScopedFilter(stream_pattern=self.pattern, system=system, excluded=self.exclude)
        return EventFilter(stream_pattern=self.stream_pattern, system=system)

    def selects(self) -> Callable[[str], bool]:
        """Return a test of whether a stream is chosen."""
        matches = compile_filter(self.selection)
        return lambda stream_id: matches(stream_id, "", ())

    def includes(self, other: StreamChoice) -> bool:
        """Return whether the patterns prove that every stream of `other` is one of these."""
        return covers(self.pattern, other.pattern) and all(
            not overlap(left_out, other.pattern) or any(covers(each, left_out) for each in other.exclude)
            for left_out in self.exclude
        )
