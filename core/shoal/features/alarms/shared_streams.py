"""Finds the streams in which several sensors take turns, such as on the one topic of rtl_433."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import Final

from shoal.errors import StreamNotFound, StreamTombstoned
from shoal.features.alarms.evaluation import short
from shoal.features.alarms.fields import ID
from shoal.features.alarms.probes import Sources
from shoal.features.alarms.rules import ValueCondition

FEWEST_TURNS: Final = 4
"""It takes this many events for two sensors to return, as in A B A B. A shorter stream need not be searched."""
_SEARCHED_EVENTS: Final = 128
_MOST_SENSORS: Final = 32
_NAMED_IDS: Final = 4


def alternating(ids: Iterable[str]) -> tuple[str, ...]:
    """Return some of the ids if a few keep returning.

    The id of an order never returns, nor does the one that a radio had before its battery was changed.
    """
    # A turn is a run of equal ids, so A A B A has two turns of A and one of B.
    turns = Counter(each for each, _ in groupby(ids))
    returning = sorted(each for each, count in turns.items() if count > 1)
    are_most = 2 * sum(turns[each] for each in returning) >= turns.total()
    return tuple(returning[:_NAMED_IDS]) if are_most and 1 < len(returning) <= _MOST_SENSORS else ()


async def alternating_ids(stream_id: str, condition: ValueCondition, sources: Sources) -> tuple[str, ...]:
    """Return some ids that take turns in the newest readings that an alarm checks. Raises ShoalError."""
    fields = sources.fields
    types = condition.types
    async with fields.reading:
        try:
            page = await sources.store.streams.read_page(
                stream_id, None, _SEARCHED_EVENTS, "backward", consistency="local"
            )
        except (StreamNotFound, StreamTombstoned):  # it was deleted during the survey
            return ()
        events = (each for each in page.events if not each.lost and (not types or each.event_type in types))
        ids = (fields.value(each, ID) for each in events if fields.value(each, condition.field) is not None)
        return alternating(str(each) for each in ids if isinstance(each, str | int))


def shared_stream_warning(shared: Mapping[str, tuple[str, ...]]) -> str | None:
    """Describe the first of the streams in `shared`, which has the alternating ids of each."""
    if not shared:
        return None
    name = min(shared)
    more = f" and {len(shared) - 1:,} more" if len(shared) > 1 else ""
    return (
        f"several sensors (id {', '.join(map(short, shared[name]))}) share {short(name)}{more}, so they cancel each "
        "other's --for and incidents: give each its own stream, as an input does with "
        "--stream-template '{name}/{topic}/{data.id}'. Then let the alarm watch those, and hide this stream's tile"
    )
