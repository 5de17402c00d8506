"""Detects which events of an append are already stored. This recognises retries, and implements `skip_known`."""

# `stored` runs parallel to `writes`, and each of its lists to that write's events. An item describes the stored event
# with the same id, or is None. For example, if A and B are stored, then appending [A, B] is a retry, and [B, C] is
# refused. With `skip_known`, [B, C] stores only C.

from __future__ import annotations

from collections.abc import Callable, Sequence

from shoal.base.ids import unpack
from shoal.errors import EventIdReused
from shoal.model.machine.commands import ProposedEvent, Write
from shoal.model.machine.feature_levels import DELETED_IDS_REFUSED, DIGITS_COMPARED
from shoal.model.machine.stored_ids import StoredIds, digest_of
from shoal.types import Appended, AppendedMany


def duplicate_of(
    writes: list[Write], stored: list[StoredIds], actual_of: Callable[[str], int], level: int
) -> AppendedMany | None:
    """Return the original result if the append is a retry, which means that all its events are already stored.

    Return None if none of the events is stored, and raise EventIdReused in any other case. `actual_of` maps a stream id
    to the stream's version as users see it.
    """
    results: dict[str, Appended] = {}
    # `fresh` becomes a write with only new events, and `known` one that is a retry. An append may not have both.
    fresh: Write | None = None
    known: tuple[Write, ProposedEvent] | None = None
    for write, found in zip(writes, stored, strict=True):
        if not write.events:
            continue
        if not any(found):
            fresh = write
        else:
            results[write.stream_id] = _original_result(write, found, level)
            known = (write, write.events[0])
    if known is None:
        return None
    if fresh is not None:
        raise EventIdReused(known[0].stream_id, unpack(known[1].event_id))
    position = max(result.position for result in results.values())
    outcomes = [
        results[write.stream_id]
        if write.stream_id in results
        else _empty_result(write, actual_of(write.stream_id), position)
        for write in writes
    ]
    return AppendedMany(position, outcomes, duplicate=True)


def _empty_result(write: Write, actual: int, position: int) -> Appended:
    # A first version beyond the last one says that the write has no events.
    return Appended(write.stream_id, actual + 1, actual, position, duplicate=False)


def _original_result(write: Write, found: StoredIds, level: int) -> Appended:
    """Return the result of the original append if `write` is an exact retry of stored events.

    Raises EventIdReused if the events differ from the stored ones, or were not stored consecutively.
    """
    first = found[0]
    # Both `exact` and `rounded` are digests of an event's content. `rounded` treats numbers as doubles, and decides at
    # the earlier feature levels.
    exact = level >= DIGITS_COMPARED
    for offset, (event, stored) in enumerate(zip(write.events, found, strict=True)):
        if (
            stored is None
            or first is None
            or stored.version != first.version + offset
            or (stored.exact if exact else stored.rounded) != digest_of(event, exact=exact)
        ):
            there = event
            # EventIdReused must name an id that is already stored. If this event is new, report another event of the
            # write that is stored.
            if stored is None and level >= DELETED_IDS_REFUSED:
                there = next(each for each, known in zip(write.events, found, strict=True) if known)
            raise EventIdReused(write.stream_id, unpack(there.event_id))
    last = found[-1]
    if first is None or last is None:  # cannot happen after the loop; for the type checker
        raise EventIdReused(write.stream_id, unpack(write.events[0].event_id))
    return Appended(write.stream_id, first.version, last.version, last.position, duplicate=True)


def without_known(writes: list[Write], stored: list[StoredIds]) -> list[Write]:
    """Return the writes, leaving out each event that is already stored.

    Raises EventIdReused if a stored event has the same id but different content.
    """
    remaining: list[Write] = []
    for write, found in zip(writes, stored, strict=True):
        new: list[ProposedEvent] = []
        for event, known in zip(write.events, found, strict=True):
            if known is None:
                new.append(event)
            elif known.exact != digest_of(event, exact=True):
                raise EventIdReused(write.stream_id, unpack(event.event_id), other_content=True)
        remaining.append(Write(write.stream_id, write.expected_version, new))
    return remaining


def all_skipped(writes: list[Write], stored: list[StoredIds], versions: Sequence[int]) -> AppendedMany | None:
    """If every event of an append is already stored, return the append's result. Otherwise return None.

    The result reports the versions of those stored events, not the streams' current `versions`. If another writer has
    appended since, the caller's next append therefore gets a version conflict.
    """
    if not all(map(all, stored)):
        return None
    known = [[*filter(None, found)] for found in stored]
    position = max(each.position for found in known for each in found)
    results: list[Appended] = []
    for write, found, actual in zip(writes, known, versions, strict=True):
        if not found:
            results.append(_empty_result(write, actual, position))
            continue
        first, last = min(each.version for each in found), max(found, key=lambda each: each.version)
        results.append(
            Appended(write.stream_id, first, last.version, last.position, duplicate=True, skipped=len(found))
        )
    return AppendedMany(position, results, duplicate=True)


def with_skipped(result: AppendedMany, sent: list[Write], stored: list[Write]) -> AppendedMany:
    """Return `result` with the number of skipped events filled in for each write.

    `sent` are the writes as requested, and `stored` are the same writes without the skipped events.
    """
    results = [
        Appended(
            each.stream_id,
            each.first_version,
            each.version,
            each.position,
            duplicate=False,
            skipped=len(whole.events) - len(part.events),
        )
        for each, whole, part in zip(result.results, sent, stored, strict=True)
    ]
    return AppendedMany(result.position, results)
