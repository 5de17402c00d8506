"""Finds the sensors that need attention: those that report a hazard, have failed, or have a low battery."""

# Reading every stream for each request would be too slow in a store with many orders. So the streams are examined in
# *passes*, of which a request does one step. The first pass covers all streams, and a later one only those that have
# had events since the previous pass began.

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from shoal.model.descriptions.index import DescriptionIndex
from shoal.sensors.latest.result_cache import cached_latest
from shoal.sensors.shown import LOW_BATTERY, ShownField, ShownStream
from shoal.sensors.states import stored_text
from shoal.store.common.ports import Scope, StreamSearch
from shoal.store.local import LocalStore

STEP_STREAMS: Final = 1_000
LISTED_STREAMS: Final = 100
_READ_TOGETHER: Final = 25
_SEARCHED_EVENTS: Final = 100_000
"""Each step searches the new events for their streams. With more than these, a pass covers all streams instead."""
_HAZARD: Final = 0
_FAILED: Final = 1
_BATTERY: Final = 2


def _urgency(field: ShownField) -> int | None:
    """Return a number that is lower for a more urgent field, or None if the field needs no attention."""
    # A battery is always a diagnostic, so that mark cannot dismiss it.
    if field.warning == LOW_BATTERY:
        return _BATTERY
    if field.diagnostic:
        return None
    if field.hazard and stored_text(field.value) == field.alarm_state:
        return _HAZARD
    return _FAILED if field.failed else None


def _is_dismissed(stream: ShownStream, now_us: int) -> bool:
    """Whether an admin has put the sensor aside. To hide a detector is not enough, as long as it reports."""
    if not stream.hidden:
        return False
    if not any(each.hazard and not each.diagnostic for each in stream.fields):
        return True
    silent_at_us = stream.fields[0].silent_at_us
    return silent_at_us is not None and now_us > silent_at_us


def urgent_fields(stream: ShownStream, now_us: int) -> list[tuple[int, ShownField]]:
    """Return the fields that need attention, each after its urgency."""
    if _is_dismissed(stream, now_us):
        return []
    # A value no longer holds once an event of another type has had the same field.
    newest_us = {each.field: each.epoch_us for each in sorted(stream.fields, key=lambda each: each.epoch_us)}
    return [
        (urgency, each)
        for each in stream.fields
        if (each.failed or each.epoch_us == newest_us[each.field]) and (urgency := _urgency(each)) is not None
    ]


class _Start(NamedTuple):
    """The store's head and descriptions when a pass began."""

    head: int
    descriptions: DescriptionIndex


class Attention:
    """Remembers which streams of a store need attention."""

    def __init__(self) -> None:
        self.is_complete = False
        """Whether every stream has been examined once."""
        self._urgencies: dict[str, int] = {}
        self._unindexed: set[str] = set()
        """The streams whose rarely sent fields, such as a battery, may still appear without a new event."""
        self._previous: _Start | None = None
        self._current: _Start | None = None
        self._after: str | None = None
        self._lock = asyncio.Lock()

    async def read(self, store: LocalStore, allows: Callable[[str], bool]) -> tuple[list[ShownStream], int]:
        """Return the most urgent of the allowed streams, with only their urgent fields, and how many others there are.

        Raises Timeout, TooBusy.
        """
        async with self._lock:
            found = await self._examine(store, [*islice(self._unindexed, LISTED_STREAMS)])
            found |= await self._step(store)
            # Time and deletes end a need without any event, so what is listed is judged afresh.
            listed = islice(self._most_urgent(allows), LISTED_STREAMS)
            found |= await self._examine(store, [name for name in listed if name not in found])
            names = self._most_urgent(allows)
            streams = [found[name] for name in names[:LISTED_STREAMS] if name in found]
            return streams, len(names) - len(streams)

    def _most_urgent(self, allows: Callable[[str], bool]) -> list[str]:
        return sorted(filter(allows, self._urgencies), key=lambda name: (self._urgencies[name], name))

    async def _step(self, store: LocalStore) -> dict[str, ShownStream]:
        start = self._current or _Start(store.head, await store.descriptions.index())
        previous = self._previous
        # A changed description can make any field a detector.
        since = (
            previous.head
            if previous
            and previous.descriptions is start.descriptions
            and 0 <= start.head - previous.head <= _SEARCHED_EVENTS
            else None
        )
        search = StreamSearch(after=self._after, changed_after=since)
        names = await store.scans.stream_ids(search, Scope(), STEP_STREAMS)
        found = await self._examine(store, names)
        if len(names) == STEP_STREAMS:
            self._current = start
            self._after = names[-1]
        else:
            self._previous = start
            self._current = None
            self._after = None
            self.is_complete = True
        return found

    async def _examine(self, store: LocalStore, names: Sequence[str]) -> dict[str, ShownStream]:
        """Note the urgencies of these streams, and return those that need attention."""
        found = {}
        for at in range(0, len(names), _READ_TOGETHER):
            batch = names[at : at + _READ_TOGETHER]
            streams = await cached_latest(store, batch, Scope())
            now_us = store.scans.context.clock_state().reading.epoch_us
            for name in batch:
                self._urgencies.pop(name, None)
                self._unindexed.discard(name)
            for stream in streams:
                if stream.incomplete == "indexing":
                    self._unindexed.add(stream.stream_id)
                if urgent := urgent_fields(stream, now_us):
                    self._urgencies[stream.stream_id] = min(urgency for urgency, _ in urgent)
                    found[stream.stream_id] = replace(stream, fields=[field for _, field in urgent])
        return found


_OF_STORES: Final = WeakKeyDictionary[LocalStore, Attention]()


def attention_of(store: LocalStore) -> Attention:
    """Return the one instance that all requests for a store share."""
    return _OF_STORES.setdefault(store, Attention())
