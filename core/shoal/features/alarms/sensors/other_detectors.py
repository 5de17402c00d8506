"""The detectors for which an alarm for leaks, smoke or gas fires, although it does not name their fields.

For example, an alarm on `water_leak` also fires for a leak detector that reports in `state`. What an alarm is for, its
*hazard*, follows from its condition or from the fields that it watches (`learn`). A detector is *left out* if it is a
diagnostic.

A number is a detector's state if it is 0 or 1. If such a field then sends a *level*, such as 450, only its owner can
say what that means. This also concerns the alarm's own field, which can be left out from then on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Container, Iterable
from typing import Any, Final, NamedTuple

from shoal.base.findings import command
from shoal.base.wildcard import compile_wildcard
from shoal.features.alarms.evaluation import MAX_FIRING, MAX_SUBJECTS, NAMED_SUBJECTS, short
from shoal.features.alarms.probes import Sources
from shoal.features.alarms.rules import ValueCondition
from shoal.features.alarms.sensors.detectors import (
    State,
    fires_for,
    hazard_of,
    is_alarming,
    is_for_danger,
    names_of,
    possible_detectors,
    stand_in,
    word_for,
)
from shoal.features.alarms.sensors.sensor_names import Names, names_in
from shoal.features.alarms.state import AlarmState
from shoal.features.alarms.value_doubts import Unreadable, with_failure
from shoal.model.descriptions.index import DescriptionIndex
from shoal.model.descriptions.types import StreamDescription
from shoal.model.encoding.names import DEVICE_REPORTS
from shoal.model.series.flags import flag_of
from shoal.model.series.judgement import USABLE, judge
from shoal.model.series.quantities import Quantity
from shoal.model.series.series import field_path
from shoal.sensors.home_assistant import described_by
from shoal.sensors.latest.field_index import LEAVES
from shoal.sensors.latest.fields import is_fault
from shoal.sensors.namesakes import namesakes_of
from shoal.sensors.shown import ShownField, shown_value
from shoal.sensors.states import stored_text
from shoal.types import Event, decode_payload

_ON: Final = frozenset({"true", "1", "on"})
_CACHED_FIELDS: Final = 512


class Detected(NamedTuple):
    """A detector's state in one event, and the words for it. `is_alarming` is None if that is not known.

    A field that is left out, or is no longer a detector, is not `is_watched`. Its `words` say why, and it is not
    alarming, so that its incident ends. If it has merely lost its description, and is still on, that is not known.

    A level `keeps_state`, as does such a field: the detector counts as alarming if it did so before.
    """

    state: State
    words: str
    is_alarming: bool | None
    is_watched: bool = True
    keeps_state: bool = False
    names: Names | None = None


class OtherDetectors:
    """Finds the states of such detectors in one alarm's events. For an alarm without a hazard, it reads nothing."""

    def __init__(self, condition: ValueCondition, state: AlarmState, sources: Sources) -> None:
        self._condition = condition
        self._store = sources.store
        self._matches = compile_wildcard(condition.stream or "*")
        self._names = names_of(condition)
        self._stated = (hazard,) if (hazard := hazard_of(condition)) else ()
        self.learnt = state.hazards
        """A learnt hazard joins `hazards` in `follow`, because until then a diagnostic would not be left out."""
        self.hazards = frozenset(self._stated + self.learnt)
        self._index = DescriptionIndex((), {})
        self._changed: set[str] = set()
        self.levels = {**state.levels}
        """The detectors that have sent a level, by their streams."""
        self._fields = {
            stream_id: {*state.alarming.get(stream_id, ()), *state.levels.get(stream_id, ())}
            for stream_id in state.alarming | state.levels
        }
        """The fields of each stream that are or were detectors of the alarm's hazards, even if they are left out."""
        self._unjudged: dict[tuple[str, str], Unreadable] = {}
        """The detectors whose latest state has no known meaning, by their streams and fields."""
        self._shown: dict[tuple[object, ...], ShownField] = {}

    def learn(self, watched: ShownField) -> None:
        """Note a field that the alarm names, which may reveal what it is for."""
        if (
            watched.hazard
            and watched.hazard not in self._stated + self.learnt
            and is_for_danger(self._condition, watched)
        ):
            self.learnt += (watched.hazard,)

    async def follow(self) -> None:
        """Follow the store's descriptions, which decide what the detectors are. Raises ShoalError."""
        if not (hazards := frozenset(self._stated + self.learnt)):
            return
        # The store replaces its index when a description or an override changes.
        if (index := await self._store.descriptions.index()) is not self._index:
            titles = namesakes_of(self._store).titles
            self._changed |= await asyncio.to_thread(self._redescribed, titles, index)
            self._index = index
            self._shown.clear()
        self.hazards = hazards

    def _redescribed(self, stream_ids: Iterable[str], index: DescriptionIndex) -> set[str]:
        # In a large store, the titles leave out a stream that has lost its override.
        ours = filter(self._matches, {*stream_ids, *self._index.overrides})
        return {name for name in ours if index.layers(name) != self._index.layers(name)}

    def take_changed(self) -> set[str]:
        """Return the streams that may have gained or lost a detector since the last call, and must be read again."""
        changed, self._changed = self._changed, set()
        self._forget_doubts(changed)
        return changed

    def forget(self, stream_id: str) -> None:
        """Forget what a deleted stream has shown."""
        self._forget_doubts([stream_id])
        self._fields.pop(stream_id, None)
        self.levels.pop(stream_id, None)

    def _forget_doubts(self, stream_ids: Container[str]) -> None:
        self._unjudged = {key: each for key, each in self._unjudged.items() if key[0] not in stream_ids}

    def fields_of(self, stream_id: str) -> frozenset[str]:
        """Return the fields that have been seen as detectors, and for which `states_in` thus reports every value."""
        return frozenset(self._fields.get(stream_id, ()))

    def states_in(self, event: Event) -> dict[str, Detected]:
        """Return the states of the present and former detectors, by the names of their fields."""
        if not self.hazards or event.event_type in DEVICE_REPORTS:
            return {}
        stream_id = event.stream_id
        said, override = self._index.layers(stream_id)
        said = said if said.fields else described_by(event) or said
        known = self._fields.get(stream_id, set())
        described = {name for name, each in said.fields.items() if each.quantity or not each.diagnostic}
        data = decode_payload(event.data_raw, event.content_type)
        found = {}
        for name, state in possible_detectors(data, described.union(override.fields, known)):
            reading = event.event_type, name, stand_in(state)
            # The key has the type because True equals 1.0, and the quantity because an entity's event can change that.
            key = stream_id, reading, type(state), name in said.fields and said.fields[name].quantity
            if key not in self._shown:
                if len(self._shown) >= _CACHED_FIELDS:
                    self._shown.clear()
                self._shown[key] = shown_value(stream_id, reading, said, override, data)
            field = self._shown[key]
            if field.hazard in self.hazards and len(known) < LEAVES:
                known.add(name)
            if name in known and (detected := self._detected(stream_id, field, state, said, data)):
                found[name] = detected._replace(names=names_in(data, field_path(name, "field")) or None)
        if known and len(self._fields) < MAX_SUBJECTS:
            self._fields[stream_id] = known
        return found

    def _detected(
        self, stream_id: str, field: ShownField, state: State, said: StreamDescription, data: Any
    ) -> Detected | None:
        """Judge the state of a present or former detector. Return None to leave that to the alarm's condition."""
        levels = self.levels.get(stream_id, ())
        is_level = isinstance(state, float) and state not in {0, 1} and is_alarming(field, state) is None
        if is_level and field.field not in levels and (levels or len(self.levels) < MAX_FIRING):
            levels = self.levels[stream_id] = (*levels, field.field)
        is_own = field.field in self._names and not self._is_other(field)
        why = None if is_own and field.field not in levels else self._why_left_out(stream_id, field)
        if why:
            return Detected(state, why, is_alarming=False, is_watched=False)
        if is_level:
            return Detected(state, f"{state:.15g}", is_alarming=None, keeps_state=True)
        return None if is_own else self._state(field, state, said, data)

    def _state(self, field: ShownField, state: State, said: StreamDescription, data: Any) -> Detected:
        word = short(word_for(field, state))
        alarming = is_alarming(field, state)
        if not (field.hazard in self.hazards or is_fault(state)):
            if not said.fields and stored_text(state).lower() in _ON:
                return Detected(state, word, is_alarming=None, is_watched=False, keeps_state=True)
            return Detected(
                state, f"{word}, which is no detector's state", is_alarming=False, is_watched=False
            )
        verdict = judge(None, flag_of(data, field_path(field.field, "field")), Quantity())
        if not alarming and verdict != USABLE:
            return Detected(state, f"{word} ({verdict.reason})", is_alarming=None)
        return Detected(state, with_failure(word, verdict), alarming)

    def includes(self, stream_id: str, field: ShownField) -> bool:
        """Return whether a field is one of these detectors, and is not left out."""
        return self._is_other(field) and self._why_left_out(stream_id, field) is None

    def _is_other(self, field: ShownField) -> bool:
        # The alarm's own field counts too if its alarming state would not meet the condition, as 1 is not `true`.
        return field.hazard in self.hazards and not (
            field.field in self._names and fires_for(self._condition, field)
        )

    def _why_left_out(self, stream_id: str, field: ShownField) -> str | None:
        # Some devices call their detectors diagnostics. So an announced class wins, unless an admin has overruled it.
        said, override = self._index.layers(stream_id)
        is_announced = field.field in said.fields and said.fields[field.field].quantity
        is_overruled = field.field in override.fields and override.fields[field.field].diagnostic
        if field.diagnostic and (is_overruled or not is_announced):
            return "a diagnostic, so it is no longer watched"
        return None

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
        unjudged = {key: each.problem for key, each in self._unjudged.items() if key[0] not in lost}
        if not (states := sorted(unjudged.values())):
            return None
        more = f", and {len(states) - NAMED_SUBJECTS:,} more" if len(states) > NAMED_SUBJECTS else ""
        what = f"cannot tell whether it means danger that {', '.join(states[:NAMED_SUBJECTS])}{more}"
        return what, self._remedy(*min(unjudged, key=unjudged.__getitem__))

    def _remedy(self, stream_id: str, field: str) -> str:
        danger = ("--above", "LIMIT") if field in self.levels.get(stream_id, ()) else ("--equals", "STATE")
        options = ("--stream", stream_id, "--field", field, *danger)
        return (
            "check the sensor. If it works, give the field its own alarm with "
            f"{command(self._store.name, 'alarm', 'set', 'NAME', 'value', *options)}, and exclude it here with "
            f"{command(self._store.name, 'alarm', 'diagnostic', stream_id, field)}"
        )
