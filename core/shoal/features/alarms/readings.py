"""Turns the events of an alarm on a field into readings, which say whether its condition holds.

A reading has a *name*, which says what it is a reading of. That is a field, or in a stream that several sensors share,
the field and the sensor, joined by NUL. On the way, the alarm learns about its sensors, and collects its doubts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from shoal.features.alarms.evaluation import Observation, key_of
from shoal.features.alarms.fields import Blank, Found
from shoal.features.alarms.probes import Sources
from shoal.features.alarms.rules import ValueCondition
from shoal.features.alarms.sensors.detectors import is_unknown_state, names_of
from shoal.features.alarms.sensors.other_detectors import Detected
from shoal.features.alarms.sensors.watched_sensors import Order, WatchedSensors
from shoal.features.alarms.state import AlarmState
from shoal.features.alarms.timeline import Reading
from shoal.features.alarms.value_doubts import Doubts, why_incomparable, why_unusable, with_failure
from shoal.features.alarms.wording import (
    Wording,
    in_past_tense,
    is_out_of_reach,
    judge,
    mismatch,
    unannounced,
)
from shoal.model.series.judgement import USABLE, Verdict
from shoal.model.series.series import number_in
from shoal.types import Event

Values = dict[str, Found | Detected]
"""What an event has in the watched fields, by those fields or by the names of the readings."""


class Readings:
    """Judges the values in one alarm's events.

    `active` returns the last observations of what waits or fires in a stream, by the names of the readings. `is_firing`
    says whether a stream has an incident.
    """

    def __init__(
        self,
        condition: ValueCondition,
        state: AlarmState,
        sources: Sources,
        active: Callable[[str], Mapping[str, Observation]],
        is_firing: Callable[[str], bool],
    ) -> None:
        self._condition = condition
        self._fields = sources.fields
        self._names = names_of(condition)
        self._incidents = state.firing
        self._active = active
        self._is_firing = is_firing
        self.sensors = WatchedSensors(condition, state, sources)
        self._detectors = self.sensors.detectors
        self.doubts = Doubts()

    def values(self, event: Event) -> Values:
        """Return the values of the watched fields, and note that the event's sensor was heard."""
        if event.lost:  # a placeholder is selected whatever the type, and is not a sign of a misspelt field
            return {}
        self.doubts.has_events = True
        states = self._detectors.states_in(event)
        is_detected = states and states.keys() & self._names
        own = Found(None) if is_detected else self._fields.find(event, self._condition.field)
        # A flag that stands alone does not show that a stream has this field.
        is_chosen = event.stream_id == self._condition.stream
        if own.value is Blank.FLAG and not (is_chosen or self.sensors.has_field(event.stream_id)):
            own = Found(None)
        # The empty tuple stands for an object or an array.
        has_own_field = own.value not in {None, ()}
        judged = states and {
            name: each for name, each in states.items() if each.is_watched and each.is_alarming is not None
        }
        if has_own_field or judged:
            self.sensors.add(event, judged, own if has_own_field else None)
        self.sensors.heard(event.stream_id)
        return {**states} if own.value is None else {self._names[0]: own, **states}

    def named(self, stream_id: str, values: Values) -> Values:
        """Return an event's values by the names of their readings."""
        shared = self.sensors.shared
        if not shared.paths(stream_id):
            return values
        return {
            key_of(field, shared.sensor_in(stream_id, each.names)): each for field, each in values.items()
        }

    def may_hold(self, event: Event, values: Values) -> bool:
        """Return whether any of an event's values meets the condition, without noting anything."""
        return any(
            each.is_alarming
            if isinstance(each, Detected)
            else (judge(self._condition, each.value, self._wording(event, each.value, "")) or (False,))[0]
            for each in values.values()
        )

    def reading(
        self, event: Event, name: str, found: Found | Detected, time_us: int, latest: Reading | None
    ) -> Reading | None:
        """Evaluate the condition for a value, and note any doubt. Return None if the value says nothing about it.

        `latest` is the latest known reading of that name.
        """
        order = (time_us, event.position)
        # A reading begins with its time and position, like `order`.
        is_latest = latest is None or latest[:2] < order
        if isinstance(found, Detected):
            return self._detected(event, name, found, order, is_latest=is_latest)
        reading, problem = self._judge(
            event, found, order, self._wording(event, found.value, sensor_of(name))
        )
        self.doubts.note_value(event.stream_id, order, problem if is_latest else None)
        self._detectors.note_state(event.stream_id, field_of(name), order, None)
        return reading

    def excess(self, found: Found | Detected) -> float:
        """Return by how much a value is beyond the condition's limits."""
        if not isinstance(found, Found) or (number := number_in(found.value)) is None:
            return 0
        above, below = self._condition.above, self._condition.below
        return max(0 if above is None else number - above, 0 if below is None else below - number)

    def lasted(self, message: str) -> str:
        """Turn a reading's message into the beginning of a sentence that ends with a period of time."""
        return f"{in_past_tense(message)},"

    def _wording(self, event: Event, value: object, sensor: str, detector: str | None = None) -> Wording:
        wording = self.sensors.wording(event.stream_id, event.event_type, value, detector)
        return wording._replace(name=f"{wording.name} ({sensor})") if sensor else wording

    def _detected(
        self, event: Event, name: str, found: Detected, order: Order, *, is_latest: bool
    ) -> Reading | None:
        stream_id = event.stream_id
        message = (
            f"{self._wording(event, found.state, sensor_of(name), field_of(name)).name} is {found.words}"
        )
        is_unjudged = found.is_alarming is None and found.is_watched and is_latest
        self._detectors.note_state(stream_id, field_of(name), order, message if is_unjudged else None)
        if not found.keeps_state:
            return None if found.is_alarming is None else Reading(*order, found.is_alarming, message)
        # Smoke that rises from 1 to 12 has not cleared, and a detector that vanishes while it is wet may have drowned.
        if (former := self._active(stream_id).get(name)) and not found.is_watched:
            message = former.message or self._incidents[stream_id].message
        return Reading(*order, former is not None, message)

    def _judge(
        self, event: Event, found: Found, order: Order, wording: Wording
    ) -> tuple[Reading | None, str | None]:
        """Return the reading for a value of the alarm's own field if it counts, and any problem with that value."""
        stream_id = event.stream_id
        value = found.value
        self._detectors.learn(wording.field)
        if (compared := judge(self._condition, value, wording)) is None:
            return None, why_incomparable(found)
        holds, message = compared
        verdict = self.sensors.judge(stream_id, event.event_type, found, order)
        message = with_failure(message, verdict)
        was_detector = wording.field.field in self._detectors.fields_of(stream_id)
        is_unknown = is_unknown_state(wording.field, value, was_detector=was_detector)
        # Any value can begin an incident, but only a usable one ends it.
        if not holds and (is_unknown or not self._counts(stream_id, verdict)):
            return None, why_unusable(found, verdict)
        if self.doubts.mismatch or self.doubts.stream_with_value is None:
            self.doubts.stream_with_value = stream_id
            self.doubts.mismatch = None if holds else mismatch(self._condition, value, wording)
        if not holds and is_out_of_reach(value, self._condition.equals):
            # A machine may be offline every night, which matters only while its alarm waits or fires.
            return None, why_unusable(found, verdict) if self._active(stream_id) else None
        # If the condition does not hold, that is doubtful if the sensor has never announced such a state.
        return Reading(*order, holds, message), None if holds else unannounced(
            self._condition, value, wording
        )

    def _counts(self, stream_id: str, verdict: Verdict) -> bool:
        """Whether a reading may show that the condition does not hold. One that is rated as bad can end a wait."""
        return verdict == USABLE or (verdict.is_rating and not self._is_firing(stream_id))


def field_of(name: str) -> str:
    """Return the field in the name of a reading."""
    return name.partition("\0")[0]


def sensor_of(name: str) -> str:
    """Return the sensor in the name of a reading, such as `id 54`, or "" if its stream has only one."""
    return name.partition("\0")[2]
