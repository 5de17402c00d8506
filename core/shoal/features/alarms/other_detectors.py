"""The detectors for which an alarm for leaks, smoke or gas fires, although it does not name their fields.

For example, an alarm on `water_leak` also fires for a leak detector that reports in `state`. What an alarm is for, its
*hazard*, follows from its condition or from the fields that it watches (`learn`). A detector is *left out* if it is
hidden or a diagnostic, or if another alarm with a target watches it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from shoal.base.wildcard import compile_wildcard
from shoal.features.alarms.detectors import (
    State,
    fires_for,
    hazard_of,
    is_alarming,
    is_for_danger,
    names_of,
    possible_detectors,
    watches,
    word_for,
)
from shoal.features.alarms.evaluation import MAX_FIRING, MAX_SUBJECTS, NAMED_SUBJECTS, short
from shoal.features.alarms.probes import Sources
from shoal.features.alarms.rules import ValueCondition
from shoal.features.alarms.value_doubts import Unreadable
from shoal.model.descriptions.index import DescriptionIndex
from shoal.model.encoding.names import DEVICE_REPORTS
from shoal.sensors.home_assistant import described_by
from shoal.sensors.namesakes import namesakes_of
from shoal.sensors.shown import ShownField, shown_value
from shoal.types import Event, decode_payload

_CACHED_FIELDS: Final = 512
_REMEDY: Final = (
    "check the sensor, set an alarm with its field and `--equals` its alarming state, or hide its tile"
)


class Detected(NamedTuple):
    """A detector's state in one event, and the word for it. `is_alarming` is None if that is not known."""

    state: State
    word: str
    is_alarming: bool | None


class OtherDetectors:
    """Finds the states of such detectors in one alarm's events. For an alarm without a hazard, it reads nothing."""

    def __init__(self, condition: ValueCondition, sources: Sources) -> None:
        self._condition = condition
        self._store = sources.store
        self._notifying = sources.notifying
        self._matches = compile_wildcard(condition.stream or "*")
        self._names = names_of(condition)
        self.hazards = frozenset([hazard] if (hazard := hazard_of(condition)) else [])
        self._learnt = self.hazards
        """A learnt hazard counts only after `follow`, because until then a hidden detector would not be left out."""
        # These are the descriptions and the alarms with targets, as `follow` saw them last.
        self._index = DescriptionIndex((), {})
        self._alarms: Mapping[str, ValueCondition] = {}
        self._changed: set[str] = set()
        self._detecting: set[str] = set()
        """The streams in which a detector of the alarm's hazards was seen, even one that is left out."""
        self._left_out: dict[str, str] = {}
        """Why a detector of a visible stream is left out."""
        self._unjudged: dict[tuple[str, str], Unreadable] = {}
        """The detectors whose latest state has no known meaning, by their streams and fields."""
        self._shown: dict[tuple[object, ...], ShownField] = {}

    def learn(self, watched: ShownField) -> None:
        """Note a field that the alarm names, which may reveal what it is for."""
        if watched.hazard and watched.hazard not in self._learnt and is_for_danger(self._condition, watched):
            self._learnt |= {watched.hazard}

    async def follow(self) -> None:
        """Follow the store's descriptions and alarms, which decide what the detectors are. Raises ShoalError."""
        if not self._learnt:
            return
        if (alarms := self._notifying()) != self._alarms:
            self._alarms = alarms
            self._changed |= self._detecting
        # The store replaces its index when a description or an override changes.
        if (index := await self._store.descriptions.index()) is not self._index:
            self._changed |= await asyncio.to_thread(
                self._redescribed, namesakes_of(self._store).titles, index
            )
            self._index = index
            self._shown.clear()
        self.hazards = self._learnt

    def _redescribed(self, stream_ids: Iterable[str], index: DescriptionIndex) -> set[str]:
        # In a large store, the titles leave out a stream that has lost its override.
        ours = filter(self._matches, {*stream_ids, *self._index.overrides})
        return {name for name in ours if index.layers(name) != self._index.layers(name)}

    def take_changed(self) -> set[str]:
        """Return the streams that may have gained or lost a detector since the last call, and must be read again."""
        changed, self._changed = self._changed, set()
        for stream_id in changed:
            self.forget(stream_id)
        return changed

    def forget(self, stream_id: str) -> None:
        """Forget all that a stream has shown."""
        self._detecting.discard(stream_id)
        self._left_out.pop(stream_id, None)
        self._unjudged = {key: each for key, each in self._unjudged.items() if key[0] != stream_id}

    def states_in(self, event: Event) -> dict[str, Detected]:
        """Return the states of the detectors that are not left out, by the names of their fields."""
        if not self.hazards or event.event_type in DEVICE_REPORTS:
            return {}
        stream_id = event.stream_id
        said, override = self._index.layers(stream_id)
        if override.hidden:
            return {}
        said = said if said.fields else described_by(event) or said
        described = {
            name for name, each in said.fields.items() if each.quantity or not each.diagnostic
        }.union(override.fields)
        found = {}
        data = decode_payload(event.data_raw, event.content_type)
        for name, state in possible_detectors(data, described):
            # Only 0 and 1 can be states by a field's name, so all other numbers share an entry.
            sample = 2.0 if isinstance(state, float) and state not in {0, 1} else state
            # The key has the type because True equals 1.0, and the quantity because an entity's event can change that.
            quantity = said.fields[name].quantity if name in said.fields else None
            if (
                key := (stream_id, event.event_type, name, type(sample), sample, quantity)
            ) not in self._shown:
                if len(self._shown) >= _CACHED_FIELDS:
                    self._shown.clear()
                self._shown[key] = shown_value(
                    stream_id, (event.event_type, name, sample), said, override, data
                )
            if self.includes(stream_id, field := self._shown[key]):
                found[name] = Detected(state, word_for(field, state), is_alarming(field, state))
        return found

    def includes(self, stream_id: str, field: ShownField) -> bool:
        """Return whether a field of a visible stream is one of these detectors, and remember why it is left out."""
        if field.hazard not in self.hazards or (
            field.field in self._names and fires_for(self._condition, field)
        ):
            return False
        other = next((name for name, each in self._alarms.items() if watches(each, stream_id, field)), None)
        is_diagnostic = field.diagnostic and not self._is_announced(stream_id, field.field)
        if len(self._detecting) < MAX_SUBJECTS:
            self._detecting.add(stream_id)
            if other:
                self._left_out[stream_id] = f"is now watched by the alarm {short(other)}"
            elif is_diagnostic:
                self._left_out[stream_id] = "is a diagnostic, so it is no longer watched"
        return not (other or is_diagnostic)

    def _is_announced(self, stream_id: str, name: str) -> bool:
        """Whether a field's class was announced and not overruled. Some devices call their detectors diagnostics."""
        said, override = self._index.layers(stream_id)
        is_overruled = name in override.fields and override.fields[name].diagnostic
        return name in said.fields and bool(said.fields[name].quantity) and not is_overruled

    def why_left_out(self, stream_id: str) -> str | None:
        """Return the rest of a sentence that begins with a stream's title, if a detector of it may be left out."""
        if self._index.layers(stream_id)[1].hidden:
            return "is hidden, so it is no longer watched"
        return self._left_out.get(stream_id)

    def note_state(self, stream_id: str, field: str, order: tuple[int, int], unjudged: str | None) -> None:
        """End the doubt about a detector's earlier state. `unjudged` describes this one, if it causes a doubt."""
        key = stream_id, field
        if key in self._unjudged and self._unjudged[key].order < order:
            del self._unjudged[key]
        if unjudged and len(self._unjudged) < MAX_FIRING:
            self._unjudged.setdefault(key, Unreadable(order, unjudged))

    def unjudged_streams(self) -> set[str]:
        """Return the streams that `warning` is about."""
        return {stream_id for stream_id, _ in self._unjudged}

    def warning(self, lost: Collection[str]) -> tuple[str, str] | None:
        """Name the detectors whose states have no known meaning, unless they are `lost`. Return that and a remedy."""
        states = sorted(each.problem for key, each in self._unjudged.items() if key[0] not in lost)
        if not states:
            return None
        more = f", and {len(states) - NAMED_SUBJECTS:,} more" if len(states) > NAMED_SUBJECTS else ""
        return f"cannot tell whether it means danger that {', '.join(states[:NAMED_SUBJECTS])}{more}", _REMEDY
