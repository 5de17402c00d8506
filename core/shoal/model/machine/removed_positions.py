"""A summary of events removed from the beginning of their streams, used to check append conditions.

The summary has only the last removed position for each event type and each tag. It is therefore conservative: it may
refuse an append although no single removed event matched the condition.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, Literal

import msgspec

from shoal.types import Query

ANY_EVENT: Final = ""
"""The type under which a removed placeholder is recorded. The lost event could have matched any condition."""

Kind = Literal["any", "type", "tag"]
LastOf = Callable[[Kind, str], int]
"""Returns the position of the last removed event that has a given type or tag, or 0 if there is none.

The arguments are (kind, name). To ask about all events, pass ("any", "").
"""


class Removed(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The highest position of any removed event, and the highest removed position for each type and each tag."""

    position: int = 0
    types: dict[str, int] = {}
    tags: dict[str, int] = {}

    def last_of(self, kind: Kind, name: str) -> int:
        """Return the highest position of a removed event with this type or tag, or 0 if there is none.

        If `kind` is "any", all removed events count.
        """
        if kind == "any":
            return self.position
        return (self.types if kind == "type" else self.tags).get(name, 0)


NOTHING_REMOVED = Removed()


def merge_removed(parts: Iterable[Removed]) -> Removed:
    """Merge several `Removed` records, keeping the highest position overall and for each event type and tag."""
    # The first part may hold thousands of tags from earlier merges, and copying them is much faster than a loop.
    first, *others = [*parts] or [NOTHING_REMOVED]
    position = first.position
    types = first.types.copy()
    tags = first.tags.copy() if any(part.tags for part in others) else first.tags
    for part in others:
        position = max(position, part.position)
        for known, more in ((types, part.types), (tags, part.tags)):
            for name, last in more.items():
                known[name] = max(last, known.get(name, 0))
    return Removed(position, types, tags)


def last_match(query: Query, last_of: LastOf) -> int:
    """Return the highest position at which a removed event may have matched `query`, or 0 if none can have matched."""
    of_any = last_of("any", "")
    if not of_any:
        return 0
    found = last_of("type", ANY_EVENT)
    for item in query.items:
        of_type = max((last_of("type", name) for name in item.types), default=of_any)
        found = max(found, min([of_type, *(last_of("tag", name) for name in item.tags)]))
    return found
