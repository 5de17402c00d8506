"""The rules of `ImportEvents`: where a copied stream begins, and which events the store has already."""

# For example, retention has removed versions 0 to 99 of a stream, and its export is imported into an empty store. The
# command *skips* these versions, and as many positions, so the first event gets version 100 and position 101. The store
# then looks as if it had stored and removed the events itself. Readers, backups and the salvage rely on that, above all
# on the rule that each version has taken one position.

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from shoal.base.ids import unpack
from shoal.errors import EventIdReused
from shoal.model.machine.commands import FirstVersion, TimedEvent, TimedWrite
from shoal.model.machine.deleted_ids import Deletion, cut
from shoal.model.machine.head import Head
from shoal.model.machine.stored_ids import StoredId, StoredIds, digest_of, removed_duplicate
from shoal.model.rows import VERSION, Row
from shoal.types import AppendedMany

HIGHEST_SKIPPED_POSITION: Final = 2**48
"""No file can use up a store's positions. Beyond this one, a stream begins at its next free version."""


class Imported(AppendedMany, frozen=True, kw_only=True):
    """The result of an import: the version of each event, and the indexes of those that were `known` before."""

    versions: list[int]
    known: list[int]


def begun(head: Head, wanted: FirstVersion, position: int, epoch_us: int, deleted_ids: int) -> Head | None:
    """Return the head that makes a stream without events begin as `wanted`, or None if it would do so anyway.

    The other arguments are those of the store. A stream never returns to a version that it has used.
    """
    unused = head.version + 1
    # A missing beginning needs a version of its own, or the stream would look whole.
    first = unused + wanted.is_shortened
    if position + wanted.version <= HIGHEST_SKIPPED_POSITION:
        first = max(first, wanted.version)
    if first == unused:
        return None
    recreated_from = unused if wanted.is_shortened else first
    # The ids of the stream's deleted events stay known. The skipped versions have no ids, so they are not counted.
    deletion = cut(head.deletion, unused, recreated_from, unused, epoch_us, deleted_ids)
    if deletion.known_from == unused:
        deletion = Deletion(epoch_us, deleted_ids, first, recreated_from, deleted_ids)
    return Head(first - 1, first, deletion=deletion)


def is_same(event: TimedEvent, stored: StoredId, head: Head) -> bool:
    """Compare all but the time, which an import adds to an event that had none of its own."""
    if stored.version >= head.visible_from:
        return stored.exact == digest_of(replace(event, occurred_us=stored.occurred_us), exact=True)
    # Of a removed event, one digest remains, and it includes the time.
    return any(removed_duplicate(each, stored).exact for each in (event, replace(event, occurred_us=None)))


def unknown_events(write: TimedWrite, found: StoredIds, head: Head | None) -> TimedWrite:
    """Return the write without the events that are `found`. Raises EventIdReused if one of those differs."""
    if head is None or not any(found):
        return write
    for event, stored in zip(write.events, found, strict=True):
        if stored is not None and not is_same(event, stored, head):
            raise EventIdReused(write.stream_id, unpack(event.event_id), other_content=True)
    new = [event for event, stored in zip(write.events, found, strict=True) if stored is None]
    return replace(write, events=new)


def imported(result: AppendedMany, stored: Sequence[StoredIds], rows: Sequence[Row]) -> Imported:
    """Add to `result` where each event is. `stored` has the known events, and `rows` the new ones."""
    found = [each for of_write in stored for each in of_write]
    new = iter(rows)
    return Imported(
        result.position,
        result.results,
        result.duplicate,
        versions=[next(new)[VERSION] if each is None else each.version for each in found],
        known=[index for index, each in enumerate(found) if each is not None],
    )
