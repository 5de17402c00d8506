"""Finds the detectors that an alarm for leaks, smoke or gas misses, because their fields have other names.

For example, an alarm on `water_leak` misses a leak detector that reports in `alarm`. What an alarm is for, its
*hazard*, follows from its condition or from the fields that it watches (`learn`). `search` reads the latest values of a
few streams at a time, and notes the other fields that stand for a hazard. `warning` names those of this alarm's hazards
that no alarm of the store watches, with the commands that would add such alarms.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from heapq import nsmallest
from itertools import count, islice
from typing import Final

from shoal.base.findings import command
from shoal.base.wildcard import compile_wildcard
from shoal.features.alarms.detectors import (
    UNKNOWN_STATE,
    Detector,
    fires_for,
    hazard_of,
    names_of,
    options_for,
    watches,
)
from shoal.features.alarms.evaluation import NAMED_SUBJECTS, short
from shoal.features.alarms.probes import Sources, qualified
from shoal.features.alarms.rules import AlarmRule, ValueCondition
from shoal.model.descriptions.index import DescriptionIndex
from shoal.sensors.guesses import hazard_named
from shoal.sensors.latest import read_latest
from shoal.sensors.namesakes import namesakes_of
from shoal.sensors.shown import ShownField, ShownStream
from shoal.store.common.ports import Scope

SEARCHED_STREAMS: Final = 50
LONGEST_PAUSE_MS: Final = 600_000
"""A stream with new events is read again after a pause that doubles up to this, since it may have gained a field."""
MAX_DETECTORS: Final = 200
_COMMANDS: Final = 4
_NAME_CHARACTERS: Final = 40


@dataclass(slots=True)
class _Stream:
    """The earliest time at which a stream may be read again, and the pause that led to that time."""

    next_ms: int = 0
    pause_ms: int = 500


class UnwatchedSensors:
    """The detectors with other field names among one alarm's streams. For other alarms, it reads nothing."""

    def __init__(self, condition: ValueCondition, sources: Sources) -> None:
        self._condition = condition
        self._store = sources.store
        self._clock = sources.clock
        self._matches = compile_wildcard(condition.stream or "*")
        self._names = names_of(condition)
        self._hazards = {hazard} if (hazard := hazard_of(condition)) else set()
        # `_namesakes` tells streams with equal titles apart. For that it maps the ids of the store's streams to their
        # `titles`, which serves here as the list of streams. `_titles` and `_index` are what `_follow` saw last.
        self._namesakes = namesakes_of(self._store)
        self._titles: Mapping[str, str] = {}
        self._index = DescriptionIndex((), {})
        self._continued: Collection[str] = ()
        """The streams that another stream continues, as after a rename. They cause no warning."""
        self._streams: dict[str, _Stream] = {}
        self._due_ms: dict[str, int] = {}
        """When to read each stream that is new or has changed. Other streams have no entry."""
        self._detectors: dict[str, list[Detector]] = {}

    def learn(self, watched: ShownField) -> None:
        """Note a field that the alarm watches, which may reveal what it is for."""
        if watched.hazard and fires_for(self._condition, watched):
            self._hazards.add(watched.hazard)

    def heard(self, stream_id: str) -> None:
        """Note that a stream has had an event."""
        if stream := self._streams.get(stream_id):
            self._due_ms.setdefault(stream_id, stream.next_ms)

    async def search(self, index: DescriptionIndex, continued: Collection[str]) -> None:
        """Read some of the streams that are new or have changed. Raises ShoalError."""
        if not self._hazards:
            return
        self._continued = continued
        await self._follow(index)
        now_ms = self._clock.monotonic_ms()
        due = nsmallest(
            SEARCHED_STREAMS, ((at_ms, name) for name, at_ms in self._due_ms.items() if at_ms <= now_ms)
        )
        for _, name in due:  # before the read, so that an event during it makes them due again
            pause_ms = min(2 * self._streams[name].pause_ms, LONGEST_PAUSE_MS)
            self._streams[name] = _Stream(now_ms + pause_ms, pause_ms)
            del self._due_ms[name]
        # Streams that are still being indexed become due again. If the read fails, all of them do.
        unfinished = sorted(name for _, name in due)
        try:
            streams = await read_latest(self._store, unfinished, Scope())
            unfinished = [each.stream_id for each in streams if each.incomplete == "indexing"]
        finally:
            for name in unfinished:
                self.heard(name)
        for stream in streams:
            self._note(stream)

    def _note(self, stream: ShownStream) -> None:
        self._detectors.pop(stream.stream_id, None)
        # If a field's name occurs more than once, the sort lets its newest reading win.
        fields = {
            each.field: Detector(stream.stream_id, stream.title, each)
            for each in sorted(stream.fields, key=lambda each: each.epoch_us)
            if each.hazard and not each.diagnostic and each.field not in self._names
        }
        if fields and not stream.hidden and len(self._detectors) < MAX_DETECTORS:
            self._detectors[stream.stream_id] = [*fields.values()]

    async def _follow(self, index: DescriptionIndex) -> None:
        """Forget the streams that are gone, and make those due that are new or have another description."""
        await self._namesakes.refresh(self._store)
        # A change replaces these objects instead of modifying them, so comparing their identities is enough.
        if (titles := self._namesakes.titles) is self._titles and index is self._index:
            return
        changed = await asyncio.to_thread(self._changed, titles, index)
        for name in self._streams.keys() - titles.keys():
            del self._streams[name]
            self._due_ms.pop(name, None)
            self._detectors.pop(name, None)
        self._streams |= {name: _Stream() for name in changed}
        self._due_ms |= changed
        self._titles = titles
        self._index = index

    def _changed(self, titles: Mapping[str, str], index: DescriptionIndex) -> dict[str, int]:
        """Return when to read each stream that is new or has another description. Likely detectors come first."""
        changed = {}
        for name in filter(self._matches, titles):
            is_known = name in self._streams
            # A stream's `layers` are its description and what an admin has overridden of it.
            if is_known and (index is self._index or index.layers(name) == self._index.layers(name)):
                continue
            quantities = (each.quantity for each in index.described(name).fields.values() if each.quantity)
            # All three times are in the past, and only set the order: announced detectors, ids like topics, the rest.
            changed[name] = -2 if any(map(hazard_named, quantities)) else -1 if "/" in name else 0
        return changed

    def warning(self, alarm: str, rule: AlarmRule, rules: Mapping[str, AlarmRule]) -> tuple[str, str] | None:
        """Name the detectors that none of the store's `rules` watches, and return that text and the remedy."""
        missed = [
            each
            for name in sorted(self._detectors)
            for each in self._detectors[name]
            if each.field.hazard in self._hazards
            and name not in self._continued
            and not any(watches(other.condition, each) for other in rules.values())
        ]
        if not missed:
            return None
        named = ", ".join(
            f"{short(each.field.field)} in {qualified(self._namesakes, each.stream_id, each.title)}"
            for each in missed[:NAMED_SUBJECTS]
        )
        more = f" and {len(missed) - NAMED_SUBJECTS:,} more" if len(missed) > NAMED_SUBJECTS else ""
        free_names = (
            name for number in count(2) if (name := f"{alarm[:_NAME_CHARACTERS]}-{number}") not in rules
        )
        remedy = "run " + " and ".join(
            command(self._store.name, "alarm", "set", next(free_names), "value", *options)
            for options in islice(options_for(missed, rule, self._titles), _COMMANDS)
        )
        if not all(each.field.alarm_state for each in missed):
            remedy += f", where {UNKNOWN_STATE} is what the sensor sends when it goes off"
        return (
            f"does not watch {named}{more}, because it reads only the field {short(self._condition.field)}",
            remedy,
        )
