"""Tells the store of an import what the original has removed: the beginnings of streams, and their types and tags."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from shoal.errors import BodyTooLarge
from shoal.store.common.imports import MOST_NAMES, Batch, OriginalVersion, Removals
from shoal.store.transfer.batches import Line
from shoal.store.transfer.export_file import Header, RemovedNames
from shoal.store.transfer.target import Target
from shoal.types import MAX_VERSION

_REPEATED_NAMES: Final = 100
"""How many of a file's types, and of its tags, go with each batch that marks a beginning.

That stops a projection which follows the import at the beginning itself. For other readers, the names need no repeat.
"""


def removals_of(lines: Sequence[Line], header: Header, names: RemovedNames | None) -> Removals:
    """Return how the streams of a batch begin, in case the store has no events of them.

    `names` is None if the file does not have those of the removed events.
    """
    if header.origin.get("salvage"):  # Such a file has single events, whose versions may be guesses.
        return Removals()
    beginnings: dict[str, OriginalVersion] = {}
    types: set[str] = set()
    for event, _, beginning in {line.event.stream_id: line for line in reversed(lines)}.values():
        if event.version > 0:
            shortened = header.may_lack_beginnings if beginning is None else not beginning.recreated
            beginnings[event.stream_id] = OriginalVersion(min(event.version, MAX_VERSION), shortened)
            if shortened:
                types.add(event.event_type)
    if names is None:
        # The missing events of a stream probably had the type of its first one. If not, a query fails that need not.
        return Removals(beginnings, sorted(types)[:MOST_NAMES])
    count = _REPEATED_NAMES if types else 0
    return Removals(beginnings, names.types[:count], names.tags[:count])


async def store_names(target: Target, names: RemovedNames) -> bool:
    """Store the types and tags of removed events. Returns False if the store cannot keep them."""
    done = 0
    count = MOST_NAMES
    while done < max(len(names.types), len(names.tags)):
        if not target.takes_removals:
            return False
        some = Removals({}, names.types[done : done + count], names.tags[done : done + count])
        try:
            if not (await target.send(Batch(removals=some))).position:
                return False  # A name needs a position, and a store without events has none.
        except BodyTooLarge:
            if count == 1:
                return False
            count //= 2
        else:
            done += count
    return True
