"""Knows the sensors of a value alarm: what they are called, and whether they still report.

A *sensor* is a stream that has had the alarm's field, or one of its `OtherDetectors`. The alarm's probe reports events
through `add`, `heard` and `judge`, which read nothing from the store. The *survey* reads the latest values of the
sensors whose `due_ms` has come. It checks their batteries, checks whether several devices share one stream, and finds
out which of these terms apply:

- *Overdue*: the stream has had no event for longer than its usual pace allows.
- *Silent*: the field has had no usable reading for too long, and no outage of the node or of its input excuses that. An
  input's excuse runs out by its *uptime*, the total time for which it has been connected.
- *Replaced*: the stream has lost its description, or another stream, its *successor*, continues it. It has had no event
  since.
- *Lost*: the owner must be told (`Loss`), because the sensor is silent, is replaced without a successor that the alarm
  matches, or has had its events removed. Hiding its tile on the web page ends this.
- *Stray*: a radio that was heard for less than a minute, as after a false decode. It is never lost.
- *Retired*: it has stopped for a known reason, its `fate`, and is either hidden or has a watched successor. The alarm
  then stops firing for it, whatever its last reading was.

A stream that the alarm names without a pattern is never retired or a stray, and hiding it does not end its loss.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from heapq import nsmallest
from itertools import chain
from typing import Final, NamedTuple

from msgspec.structs import replace

from shoal.base.wildcard import compile_wildcard
from shoal.errors import ShoalError, StreamNotFound, StreamTombstoned
from shoal.features.alarms.evaluation import MAX_FIRING, MAX_SUBJECTS, NAMED_SUBJECTS, short
from shoal.features.alarms.fields import Found
from shoal.features.alarms.probes import Sources, qualified, uptime_behind
from shoal.features.alarms.rules import AlarmCondition, FieldCondition, ValueCondition
from shoal.features.alarms.sensors.batteries import Batteries, is_battery
from shoal.features.alarms.sensors.detectors import names_of
from shoal.features.alarms.sensors.other_detectors import Detected, OtherDetectors
from shoal.features.alarms.sensors.retirement import why_retired
from shoal.features.alarms.sensors.sensor_names import ID
from shoal.features.alarms.sensors.shared_streams import SharedStreams
from shoal.features.alarms.state import AlarmState
from shoal.features.alarms.views import Sensors
from shoal.features.alarms.wording import Wording
from shoal.model.descriptions.index import DescriptionIndex, rules_in
from shoal.model.descriptions.types import Override, StreamDescription
from shoal.model.series.judgement import USABLE, FieldRules, Verdict, judge
from shoal.model.series.outages import SHORTEST_US
from shoal.model.series.series import field_path, number_in
from shoal.model.series.sieve import Sieve
from shoal.sensors.home_assistant import described_by
from shoal.sensors.latest.fields import RECENT_EVENTS, is_fault, is_unusable
from shoal.sensors.latest.reading import read_latest
from shoal.sensors.namesakes import namesakes_of
from shoal.sensors.shown import ShownField, ShownStream, heading, shown_value
from shoal.sensors.silence import silence
from shoal.sensors.successors import successors
from shoal.sensors.topics import topic_of
from shoal.sensors.well_known import CO2_PERCENT_UP_TO
from shoal.store.common.ports import Scope
from shoal.store.state.cuts import Removal
from shoal.types import NO_STREAM, Event, timestamp

SURVEYED_STREAMS: Final = 50
REREAD_MS: Final = 600_000
"""The longest time between two reads of a sensor. A new one is read more often, until its pace is known."""
BATCH_MS: Final = 30_000
"""How long the next read of a working sensor waits at least, and how early it joins another sensor's read.

No sensor counts as silent in less than twice this time.
"""
STORED_SILENCES: Final = 1_000
LOST_MS: Final = 300_000
"""How long a sensor must have been lost before the targets of its alarm are told."""
_REST_OF_BACKLOG_MS: Final = 10_000
FIRST_CONNECTION_MS: Final = 12 * 3_600_000
"""The longest wait for a sensor after its input has started, so that a nightly restart cannot hide its loss."""
_NO_VALUE: Final = Verdict("failed")
_CACHED_WORDINGS: Final = 2_048
_NAMED_TYPES: Final = 4
_NAMED_DETECTORS: Final = 16
_FORMER_TYPE_US: Final = 86_400_000_000
"""A type whose last reading is this much older than the stream's latest is no longer in use."""
_OVERLAP_US: Final = 60_000_000
"""A stream that has events for longer than this after its successor's first one may still be in use."""

Order = tuple[int, int]
"""The time of a reading, and its position."""


class Loss(NamedTuple):
    """What happened to a sensor, as the rest of a sentence that begins with its title, and what to do."""

    title: str
    what: str
    remedy: str


@dataclass(slots=True)
class _Sensor:
    field: ShownField | None = None
    """The alarm's field as the last survey read it. A change of the description resets it to None."""
    said: StreamDescription | None = None
    """What its own events say about it."""
    title: str | None = None
    types: tuple[str, ...] = ()
    """Some of the event types that carry the alarm's field."""
    has_id: bool = False
    has_field: bool = True
    """False until the stream is known to have had the alarm's field."""
    detectors: frozenset[str] = frozenset()
    """The names of its fields that are among the alarm's other detectors."""
    is_stray: bool = False
    loss: Loss | None = None
    silent_us: int | None = None
    """The time of its last reading, once it has been reported as silent."""
    told_ms: int | None = None
    """The monotonic time from which its loss is notified."""
    excused_ms: int | None = None
    """The monotonic time until which it was last excused by an outage."""
    is_surveyed: bool = False
    awaited_ms: int | None = None
    """The uptime of its input from which an overdue reading is awaited."""
    replaced_us: int | None = None
    """The time of its latest event when it was found renamed or removed. A later one shows that it is in use."""
    usable: Order | None = None
    """The latest usable reading that the alarm has seen."""
    doubted: Order | None = None
    """The first doubtful reading since then. A survey counts it, but it does not show that the sensor works."""
    version: int = NO_STREAM
    """The newest version in which the alarm has seen its field."""
    read_version: int | None = None
    """The stream's version at the last survey. `fate` and `is_overdue` hold only until its next reading."""
    fate: str | None = None
    """Why the sensor sends nothing any more."""
    is_overdue: bool = False
    """Whether it has sent nothing for too long, which an outage may explain."""
    read_ms: int = 0
    due_ms: int = 0
    """The monotonic time of the next read, where 0 means at once. `read_ms` is that of the last read."""
    pause_ms: int = 500
    """How long after a read new events can cause another. It doubles with each read, up to `REREAD_MS`."""


class WatchedSensors:
    """The streams in which an alarm has seen its field."""

    def __init__(self, condition: ValueCondition, state: AlarmState, sources: Sources) -> None:
        self._condition = condition
        self._store = sources.store
        self._clock = sources.clock
        self._matches = compile_wildcard(condition.stream or "*")
        self._members = sources.members
        self._path = field_path(condition.field, "field")
        # A field's path can have several interpretations. These are their names among a stream's latest values.
        self._names = names_of(condition)
        self._sources = sources
        # `_index.layers(name)` gives what was announced about a stream, and then what its owner has overridden. The
        # store replaces the index when either changes, so `is` tells whether this one is current.
        self._index = DescriptionIndex((), {})
        self._namesakes = namesakes_of(self._store)
        # A qualifier is the part of a stream's id that tells it apart from other streams with the same title.
        self._qualifiers = dict[str, str]()
        self._titles = dict[str, str]()
        self._successors: dict[str, list[str]] = {}
        self._wordings: dict[str, dict[tuple[object, ...], Wording]] = {}
        self._wordings_made = 0
        self._cached_rules: dict[str, FieldRules] = {}
        self._announced = set(state.announced)
        """The streams that have had a description. One that loses its description counts as removed."""
        # `state` is what the previous run of the alarm has saved. A stream that the alarm names is watched even without
        # the field, so only for the other streams does an entry there prove that they have had it.
        known = (*state.announced, *state.firing, *chain(*state.lost.values()))
        self._sensors = {name: _Sensor(has_field=name != condition.stream) for name in known}
        for name, at_us in state.silent.items():
            self._sensors[name] = _Sensor(loss=Loss(name, "is silent", "check the sensor"), silent_us=at_us)
        if condition.stream and not {"*", "?"} & {*condition.stream}:
            self._sensors.setdefault(condition.stream, _Sensor(has_field=False))
        low = {name: each for name, each in state.low_batteries.items() if self._matches(name)}
        for name in low:
            self.consider(name)
        self.batteries = Batteries(self._store.name, self._namesakes, low)
        self.detectors = OtherDetectors(condition, state, sources)
        self.shared = SharedStreams(condition, state, sources, self._shown)
        self._removals = self._store.removal_log()
        # `_follow_descriptions` adds the streams whose descriptions have changed, and `reworded` takes them out.
        self._reworded: set[str] = set()
        self._outages = sources.outages
        self._began_ms = self._clock.monotonic_ms()

    @property
    def announced(self) -> tuple[str, ...]:
        """What the next leader needs to know in order to tell that a sensor was removed."""
        return tuple(nsmallest(MAX_FIRING, self._announced))

    def silent(self, condition: AlarmCondition) -> dict[str, int]:
        """Return the reported silences that an alarm with `condition` takes over, such as on the next leader."""
        watched = self._condition.field, self._condition.types
        if not isinstance(condition, FieldCondition) or (condition.field, condition.types) != watched:
            return {}
        matches = compile_wildcard(condition.stream or "*")
        silences = (
            (name, each.silent_us) for name, each in self._sensors.items() if each.loss and matches(name)
        )
        return dict(
            nsmallest(STORED_SILENCES, ((name, at_us) for name, at_us in silences if at_us is not None))
        )

    def view(self) -> Sensors:
        """Count and name the sensors."""
        known = {name: each.title for name, each in self._sensors.items() if each.has_field}
        titles = {
            name: known[name] or heading(name, *self._index.layers(name)).title
            for name in nsmallest(MAX_FIRING, known)
        }
        return Sensors(
            len(known),
            titles,
            {name: part for name in titles if (part := self._qualifiers.get(name))},
            {name: fields for name in titles if len(fields := self._fields_of(name)) > 1},
        )

    def _fields_of(self, stream_id: str) -> list[str]:
        sensor = self._sensors[stream_id]
        return sorted(sensor.detectors.union(self._names[:1] if sensor.types else ()))[:_NAMED_DETECTORS]

    def mixed_types(self) -> str | None:
        """Warn if the alarm names no type, although several types in one stream carry its field."""
        mixed = [(name, each.types) for name, each in self._sensors.items() if len(each.types) > 1]
        if self._condition.types or not mixed:
            return None
        name, types = min(mixed)
        more = f" and {len(mixed) - 1:,} more" if len(mixed) > 1 else ""
        return (
            f"several types ({', '.join(map(short, sorted(types)))}) carry {short(self._condition.field)} in "
            f"{short(name)}{more}, so they cancel each other's --for and incidents: "
            "set one alarm for each --type, or name them all if they are one sensor's"
        )

    def losses(self) -> dict[str, Loss]:
        """Say for each lost sensor what happened to it, and what to do."""
        return {name: each.loss for name, each in self._sensors.items() if each.loss}

    def is_reporting(self, stream_id: str) -> bool:
        """Whether a sensor is watched, and its last survey found it working."""
        sensor = self._sensors.get(stream_id)
        return bool(sensor and sensor.field and sensor.silent_us is None and sensor.replaced_us is None)

    def interval_ms(self, stream_id: str) -> int:
        """Return the usual time between a sensor's readings, or 0 if that is not known."""
        sensor = self._sensors.get(stream_id)
        return (sensor.field.interval_us or 0) // 1_000 if sensor and sensor.field else 0

    def declared_pause_us(self, stream_id: str) -> int | None:
        """Return the longest normal pause of a stream whose owner has declared its pace."""
        sensor = self._sensors.get(stream_id)
        return (
            sensor.field.silent_after_us if sensor and sensor.field and sensor.field.reports_every else None
        )

    def long_lost(self) -> dict[str, Loss]:
        """Return those of the `losses` that have lasted for `LOST_MS`."""
        now_ms = self._clock.monotonic_ms()
        return {
            name: each.loss
            for name, each in self._sensors.items()
            if each.loss and each.told_ms is not None and now_ms >= each.told_ms
        }

    def is_back(self, stream_id: str) -> bool:
        """Return whether a survey has found that a sensor is not lost, or that it is no longer watched."""
        sensor = self._sensors.get(stream_id)
        return sensor is None or (sensor.is_surveyed and sensor.loss is None)

    def warning(self) -> str | None:
        """Describe the first lost sensor, and name some of the others."""
        if not (losses := self.losses()):
            return None
        first, *others = sorted(losses)
        named = ", ".join(map(short, others[:NAMED_SUBJECTS]))
        title, what, remedy = losses[first]
        name = short(first) + ("" if title == first else f" ({short(title)})")
        return f"has lost {name}, which {what}: {remedy}" + (
            f"; it has lost {len(others):,} more, such as {named}" if others else ""
        )

    def heard(self, stream_id: str) -> None:
        """Note that a stream has had an event."""
        if (sensor := self._sensors.get(stream_id)) is not None:
            # A lost sensor is read again at once, because it may be back. One whose field is known can wait for a
            # batch.
            pause_ms = max(sensor.pause_ms, BATCH_MS) if sensor.field else sensor.pause_ms
            sensor.due_ms = min(sensor.due_ms, sensor.read_ms + (0 if sensor.loss else pause_ms))

    def consider(self, stream_id: str) -> None:
        """Let the next survey find out whether a stream has ever had the alarm's field."""
        if stream_id not in self._sensors and len(self._sensors) < MAX_SUBJECTS:
            self._sensors[stream_id] = _Sensor(has_field=False)

    @property
    def has_detectors(self) -> bool:
        """Whether any sensor has one of the alarm's other detectors."""
        return any(each.detectors for each in self._sensors.values())

    def reconsider(self, stream_ids: Iterable[str]) -> None:
        """Let the next survey read these streams, whose detectors may have changed."""
        for stream_id in self._sensors.keys() & stream_ids:
            self._sensors[stream_id].due_ms = 0

    def add(self, event: Event, detectors: Mapping[str, Detected], own: Found | None) -> None:
        """Watch the stream of an event that has the alarm's `own` field, or some of its other `detectors`."""
        self.consider(event.stream_id)
        if sensor := self._sensors.get(event.stream_id):
            sensor.has_field = True
            if detectors:
                sensor.detectors = sensor.detectors.union(detectors)
            sensor.version = max(sensor.version, event.version)
            if own and event.event_type not in sensor.types:
                sensor.types = (*sensor.types, event.event_type)[:_NAMED_TYPES]
            field, found = (self._condition.field, own) if own else next(iter(detectors.items()))
            if found.names and self.shared.note(event, field, found.names):
                sensor.due_ms = min(sensor.due_ms, sensor.read_ms + min(sensor.pause_ms, BATCH_MS))
            if self._condition.field != ID and not sensor.has_id:
                sensor.has_id = self._sources.fields.find(event, ID).value is not None
            # The probe also reads backward, and an entity's older events may describe it otherwise.
            if event.version == sensor.version and (said := described_by(event)) != sensor.said:
                sensor.said = said
                sensor.field = None
                self._wordings.pop(event.stream_id, None)
                self._cached_rules.pop(event.stream_id, None)

    def judge(self, stream_id: str, event_type: str, found: Found, order: Order) -> Verdict:
        """Judge a reading, and note whether it shows that the sensor works."""
        sensor = self._sensors.get(stream_id) or _Sensor()
        own = sensor.field if sensor.field and sensor.field.field in self._names else None
        if is_unusable(own.kind if own else "text", found.value):
            return _NO_VALUE
        rules = self._rules(stream_id)
        quantity = rules.quantity(stream_id, event_type, self._path)
        verdict = judge(number_in(found.value), found.flag, quantity, rules.sieve)
        if verdict == USABLE or verdict.is_rating:
            if sensor.usable is None or sensor.usable < order:
                sensor.usable = order
                sensor.told_ms = None  # the sensor may be back, which the next survey decides
            if sensor.doubted and sensor.doubted < order:
                sensor.doubted = None
        elif sensor.usable is None or sensor.usable < order:
            sensor.due_ms = min(sensor.due_ms, sensor.read_ms + BATCH_MS)
            if not verdict.has_failed:
                sensor.doubted = min(sensor.doubted or order, order)
        return verdict

    def why_retired(self, stream_id: str) -> str | None:
        """Return why the incident of a stream ends although its last reading meets the condition."""
        sensor = self._sensors.get(stream_id)
        # A reading after the last survey shows that the sensor is in use, whatever its `fate` was.
        if sensor is None or sensor.fate is None or sensor.version > (sensor.read_version or 0):
            return None
        return why_retired(self._index, stream_id, sensor.fate, self.has_field)

    def may_be_retired(self, stream_id: str, *, scanning: bool) -> bool:
        """Whether a stream's past readings must begin no incident, because it has not shown that it is in use."""
        # A scan may not have reached the successor yet, so any successor that matches the pattern counts meanwhile.
        is_watched = self._matches if scanning else self.has_field
        sensor = self._sensors.get(stream_id)
        if sensor is None or stream_id == self._condition.stream:
            return False
        # A sensor is quiet if it was never surveyed, or was found overdue or stopped and has had no reading since.
        is_quiet = sensor.read_version is None or (
            sensor.version <= sensor.read_version and (sensor.is_overdue or sensor.fate is not None)
        )
        return is_quiet and why_retired(self._index, stream_id, "", is_watched) is not None

    def has_field(self, stream_id: str) -> bool:
        """Whether a stream is known to have had the alarm's field."""
        return stream_id in self._sensors and self._sensors[stream_id].has_field

    def _layers(self, stream_id: str) -> tuple[StreamDescription, Override]:
        said, override = self._index.layers(stream_id)
        own = stream_id in self._sensors and self._sensors[stream_id].said
        return said if said.fields else own or said, override

    def _rules(self, stream_id: str) -> FieldRules:
        if stream_id not in self._cached_rules:
            if len(self._cached_rules) >= MAX_SUBJECTS:
                self._cached_rules.clear()
            self._cached_rules[stream_id] = rules_in(*self._layers(stream_id), self._path)
        return self._cached_rules[stream_id]

    def wording(self, stream_id: str, event_type: str, value: object, detector: str | None = None) -> Wording:
        """Return the names, the unit and the states of the alarm's field, or of the field `detector`.

        This needs no survey, so no reading waits.
        """
        sample = value if isinstance(value, bool | str) else ""
        number = None if isinstance(value, bool) else number_in(value)
        # Only 0 and 1 can be states by their name, and only a high reading of CO2 is in ppm. So all other numbers
        # share two entries.
        shared = CO2_PERCENT_UP_TO + (number is not None and number > CO2_PERCENT_UP_TO)
        representative = sample if number is None else float(number if number in {0, 1} else shared)
        # The key includes the type, because True equals 1.0.
        key = (event_type, detector, type(representative), representative)
        if (wording := self._wordings.get(stream_id, {}).get(key)) is None:
            self._wordings_made += 1
            if self._wordings_made % _CACHED_WORDINGS == 0:
                self._wordings.clear()
            wording = self._wording(stream_id, event_type, representative, detector)
            self._wordings.setdefault(stream_id, {})[key] = wording
        return wording

    def _shown(self, stream_id: str, event_type: str, value: object, field: str) -> ShownField:
        return self.wording(
            stream_id, event_type, value, None if field == self._condition.field else field
        ).field

    def _wording(self, stream_id: str, event_type: str, value: float | str, detector: str | None) -> Wording:
        said, override = self._layers(stream_id)
        sensor = self._sensors.get(stream_id, _Sensor())
        names = [detector] if detector else self._names
        described_name = next(
            (each for each in names if each in said.fields or each in override.fields), None
        )
        field = shown_value(stream_id, (event_type, described_name or names[0], value), said, override)
        # The other fields of the stream can add a unit, and tell equal labels apart.
        if (surveyed_field := sensor.field) is not None and surveyed_field.field in names:
            # A guessed ppm depends on the reading, and the survey has seen an older one.
            unit = field.unit if "ppm" in {field.unit, surveyed_field.unit} else surveyed_field.unit
            field = replace(field, label=surveyed_field.label, unit=unit)
        title = heading(stream_id, said, override).title
        if title == stream_id and described_name is None:
            return Wording(
                f"{short(detector or self._condition.field)} in {short(stream_id)}", field, is_named=False
            )
        repeats = f" {title}".casefold().endswith(f" {field.label}".casefold())
        name = qualified(self._namesakes, stream_id, title)
        return Wording(name if repeats else f"{short(field.label)} in {name}", field, is_named=True)

    async def reworded(self) -> set[str]:
        """Return the streams whose descriptions have changed since the last call."""
        await self.follow_names()
        stream_ids, self._reworded = self._reworded, set()
        return stream_ids

    async def follow_names(self) -> None:
        """Bring the titles, the qualifiers and the detectors up to date."""
        with suppress(ShoalError):  # the survey reports it, and readings must still be checked
            await self._follow_descriptions()
            await self._namesakes.refresh(self._store)
            await self.detectors.follow()
        if self._qualifiers is not self._namesakes.qualifiers:
            # A stream's name in a message also depends on whether the stream still exists.
            titles = self._namesakes.titles
            self._wordings = {
                name: each
                for name, each in self._wordings.items()
                if name in titles
                and name in self._titles
                and self._qualifiers.get(name) == self._namesakes.qualifiers.get(name)
            }
            self._qualifiers = self._namesakes.qualifiers
            self._titles = titles

    async def _follow_descriptions(self) -> None:
        if (index := await self._store.descriptions.index()) is self._index:
            return
        new_successors = successors(index)
        for name, sensor in self._sensors.items():
            if index.layers(name) != self._index.layers(name):
                self._reworded.add(name)
                sensor.field = None
                sensor.due_ms = 0
            if new_successors.get(name) != self._successors.get(name):
                sensor.replaced_us = None
                sensor.due_ms = 0
        self._index = index
        self._successors = new_successors
        self._cached_rules.clear()
        self._wordings.clear()

    async def survey(self) -> None:
        """Read what is due, to find lost sensors and low batteries. Raises ShoalError."""
        await self._follow_descriptions()
        await self._read_due_sensors()

    async def _read_due_sensors(self) -> None:
        if self._sensors:
            await self._namesakes.refresh(self._store)
        now_ms = self._clock.monotonic_ms()
        removals = self._removals.take()
        concerns_all = self.batteries.follow(self._index) or removals is None
        for name, sensor in self._sensors.items() if concerns_all or removals else ():
            if concerns_all or self._is_affected(name, sensor, removals or {}):
                sensor.due_ms = min(sensor.due_ms, now_ms)
        if all(each.due_ms > now_ms for each in self._sensors.values()):
            return
        soon = (
            (each.due_ms, name) for name, each in self._sensors.items() if each.due_ms < now_ms + BATCH_MS
        )
        due = {name: self._sensors[name] for _, name in nsmallest(SURVEYED_STREAMS, soon)}
        for sensor in due.values():  # before the read, so that what happens during it makes them due again
            sensor.read_ms = now_ms
            sensor.due_ms = now_ms + REREAD_MS
            sensor.pause_ms = min(2 * sensor.pause_ms, REREAD_MS)
        successor_ids = (self._successors[name][0] for name in due if name in self._successors)
        names = sorted(
            {*due, *successor_ids, *(each for name in due for each in self.batteries.streams_of(name))}
        )
        try:
            read = await read_latest(self._store, names, Scope(system=True), watched=self._names)
            await self._namesakes.refresh(self._store, read)
            streams = {each.stream_id: each for each in read}
            for name, sensor in due.items():
                silent_us = sensor.silent_us
                sensor.loss = await self._loss(name, sensor, streams)
                sensor.is_surveyed = True
                if sensor.loss is None or sensor.told_ms is None or sensor.silent_us != silent_us:
                    sensor.told_ms = self._told_ms(sensor) if sensor.loss else None
                self._judge_battery(name, sensor, streams)
                await self.shared.survey(name, streams.get(name))
        except (ShoalError, OSError):
            for sensor in due.values():
                sensor.due_ms = now_ms
            raise

    def _is_affected(self, name: str, sensor: _Sensor, removals: Mapping[str, Removal]) -> bool:
        """Return whether a survey may find something else about a sensor because of `removals`."""
        if any(
            each in removals for each in (*self._successors.get(name, ()), *self.batteries.streams_of(name))
        ):
            return True
        if (removal := removals.get(name)) is None:
            return False
        # A working sensor is judged by its newest events, so it does not matter that older ones are cut.
        is_working = sensor.field and not (sensor.loss or sensor.fate or sensor.is_stray or sensor.doubted)
        return (
            removal.was_emptied
            or removal.remaining < RECENT_EVENTS
            or sensor.version < removal.first_version
            or not is_working
            or name in self._successors
            or name in self.batteries.low
        )

    def _told_ms(self, sensor: _Sensor) -> int:
        """Return when the loss of a sensor will have lasted for `LOST_MS`."""
        now_ms = lost_ms = self._clock.monotonic_ms()
        if sensor.silent_us is not None and sensor.field and sensor.field.silent_at_us is not None:
            lost_ms -= max(0, self._clock.wall().epoch_us - sensor.field.silent_at_us) // 1_000
        if sensor.excused_ms is not None:
            lost_ms = max(lost_ms, min(now_ms, sensor.excused_ms))
        # The survey may have seen only the beginning of a backlog.
        return max(lost_ms + LOST_MS, now_ms + _REST_OF_BACKLOG_MS)

    def _judge_battery(self, name: str, sensor: _Sensor, streams: dict[str, ShownStream]) -> None:
        stream = streams.get(name)
        field = sensor.field
        # "indexing" means that the node is still reading the stream's older events, so the field may yet appear.
        if stream and stream.incomplete == "indexing" and not field:
            return
        is_retired = stream and (
            (stream.hidden and name != self._condition.stream)
            or sensor.is_stray
            or sensor.replaced_us == stream.epoch_us
        )
        # An alarm for the battery itself has the owner's own limit.
        has_own_limit = field and is_battery(field)
        if stream is None or not sensor.has_field or is_retired or has_own_limit:
            self.batteries.low.pop(name, None)
        elif sensor.loss is None:  # the values of a lost sensor say nothing new
            self.batteries.judge(stream, streams, self._clock.wall().epoch_us)
            if self.batteries.streams_of(name):  # the alarm does not hear of events in those
                sensor.due_ms = min(sensor.due_ms, sensor.read_ms + BATCH_MS)

    async def _loss(self, name: str, sensor: _Sensor, streams: dict[str, ShownStream]) -> Loss | None:
        """Update `sensor` from the surveyed `streams`, and return its loss, if any.

        A stream *is chosen* if the alarm names it without a pattern. Its loss is reported even if its tile is hidden.
        """
        is_chosen = name == self._condition.stream
        if (stream := streams.get(name)) is None:
            sensor.types = ()
            return await self._without_events(name, sensor)
        types = self._condition.types
        of_types = [each for each in stream.fields if not types or each.type in types]
        fields = [each for each in of_types if each.field in self._names]
        detectors = self._follow_detectors(name, sensor, of_types)
        # A stream has one `ShownField` for each name and event type, and its `epoch_us` is the time of its value.
        old_field = sensor.field
        new_field = max(
            fields or detectors,
            key=lambda each: each.epoch_us,
            default=None,
        )
        if new_field and fields:
            new_field = _dated_back(new_field, sensor)
        if (old_field and (old_field.label, old_field.unit)) != (
            new_field and (new_field.label, new_field.unit)
        ):
            self._wordings.pop(name, None)
        sensor.field = new_field
        sensor.title = stream.title
        in_use = {
            each.type for each in fields if new_field and new_field.epoch_us - each.epoch_us < _FORMER_TYPE_US
        }
        sensor.types = tuple(nsmallest(_NAMED_TYPES, in_use))
        sensor.has_field |= new_field is not None
        if stream.incomplete == "indexing":
            sensor.due_ms = min(sensor.due_ms, sensor.read_ms + sensor.pause_ms)
        elif not (sensor.has_field or is_chosen):
            del self._sensors[name]
        if not (is_chosen or sensor.has_field):
            return None
        loss = await self._loss_of_stream(stream, sensor, streams)
        sensor.is_stray = not is_chosen and sensor.has_id and await self._is_stray(stream)
        return loss if is_chosen or not (stream.hidden or sensor.is_stray) else None

    def _follow_detectors(self, name: str, sensor: _Sensor, fields: list[ShownField]) -> list[ShownField]:
        """Return the other detectors among a sensor's `fields`. If it has lost them all, it may be forgotten."""
        if not self.detectors.hazards:
            return []
        included = [each for each in fields if self.detectors.includes(name, each)]
        detectors = [each for each in included if each.alarm_state]
        # A detector that has failed or has lost its description is a lost sensor, of which the owner must hear.
        is_removed = name in self._announced and not self._index.described(name).fields
        gone = {
            each.field for each in fields if each not in included and not (is_removed or is_fault(each.value))
        }
        if sensor.detectors and sensor.detectors <= gone:
            sensor.has_field = False
            self._announced.discard(name)
        sensor.detectors = (sensor.detectors - gone).union(each.field for each in detectors)
        return detectors

    async def _is_stray(self, stream: ShownStream) -> bool:
        """Whether a stream whose readings have an `id` is that of a radio that was heard only briefly."""
        # Shelly, for one, numbers the parts of a device with `id`.
        if stream.epoch_us - stream.first_epoch_us >= SHORTEST_US or topic_of(stream.stream_id).publisher:
            return False
        # Retention may have removed the events that show for how long it was heard.
        with suppress(StreamNotFound, StreamTombstoned):  # the next survey notices that
            first = await self._store.streams.read(stream.stream_id, None, 1, consistency="local")
            return any(each.version == 0 for each in first)
        return False

    async def _loss_of_stream(
        self, stream: ShownStream, sensor: _Sensor, streams: dict[str, ShownStream]
    ) -> Loss | None:
        """Find out the `fate` of a sensor that has had the alarm's field, and return what its owner must know."""
        is_chosen = stream.stream_id == self._condition.stream
        field = sensor.field
        remedy = "check the sensor" + ("" if is_chosen else ", or hide its tile if it is retired")
        successor_ids = self._successors.get(stream.stream_id, [])
        loss = None
        fate = None
        pause_us = field.silent_after_us if field else None
        is_overdue = pause_us is not None and self._clock.wall().epoch_us >= stream.epoch_us + pause_us
        is_overdue |= stream.incomplete == "indexing"  # its pace is not known yet
        # There are three cases: the stream is still in use but may be silent, it has lost its description, or it has a
        # successor. A silent field gives a `fate` only if the whole stream is overdue too.
        if not self._is_replaced(stream, sensor, streams.get(successor_ids[0]) if successor_ids else None):
            sensor.silent_us = await self._silent_since_us(stream, sensor)
            if sensor.silent_us is not None:
                loss = Loss(stream.title, _silence(stream, field), remedy)
                fate = "silent" if is_overdue else None
        elif not successor_ids:
            fate = "was removed from the announced sensors"
            loss = Loss(stream.title, fate, remedy)
        else:
            fate = "was renamed or replaced"
            if not any(map(self._matches, successor_ids)):
                loss = Loss(stream.title, fate, f"set the alarm's stream to {short(successor_ids[-1])}")
        sensor.read_version = stream.version
        sensor.fate = None if is_chosen else fate
        sensor.is_overdue = is_overdue
        return loss

    async def _silent_since_us(self, stream: ShownStream, sensor: _Sensor) -> int | None:
        """Return the time of the last reading if the sensor is silent. Otherwise plan a read for when it would be."""
        field = sensor.field
        now_us = self._clock.wall().epoch_us
        if field is None or self._stays_silent(field, sensor.silent_us):
            return sensor.silent_us
        # `silent_after_us` is the longest normal pause, and `silent_at_us` is when the field counts as silent. Both are
        # None if any pause is normal.
        if field.silent_at_us is None or field.silent_after_us is None:
            sensor.awaited_ms = None
            return None
        # The sensor may well report during a period that the owner ignores, but `field` lacks those readings.
        periods = (self._rules(stream.stream_id).sieve or Sieve()).periods
        ends_us = [
            min(until, stream.epoch_us) + field.silent_after_us
            for since, until in periods
            if field.epoch_us < since <= field.silent_at_us
        ]
        if (left_ms := (max([field.silent_at_us, *ends_us]) - now_us) // 1_000) > 0:
            sensor.awaited_ms = None
        elif sensor.silent_us is None:  # only a new loss is put off
            # `limit_us` is the pause that has run out. A field without a steady pace (`regular`) may pause for long,
            # but gets only `SHORTEST_US`, a minute, once it sends only unusable values (`unusable_since_us`).
            limit_us = SHORTEST_US if field.unusable_since_us and not field.regular else field.silent_after_us
            limit_ms = limit_us // 1_000
            # `left_ms` is not positive here, so the silence has lasted `limit_ms - left_ms`.
            grace_ms = self._outages.grace_left_ms(limit_ms - left_ms, limit_ms) if self._outages else None
            # `grace_ms` is None if no outage fell into the silence, and 0 if the grace for one is used up.
            left_ms = grace_ms or await self._input_grace_ms(
                stream.stream_id, sensor, limit_ms, had_grace=grace_ms == 0
            )
            if left_ms > 0:
                sensor.excused_ms = self._clock.monotonic_ms() + left_ms
        if left_ms <= 0:
            return field.epoch_us
        sensor.due_ms = min(sensor.due_ms, self._clock.monotonic_ms() + left_ms)
        return None

    def _stays_silent(self, field: ShownField, silent_us: int | None) -> bool:
        """Whether a reported silence lasts, whatever the field's pace seems to be by now."""
        # The alarm compares numbers, so a field that has only text cannot end a silence.
        if field.kind == "text" and self._condition.equals is None:
            return silent_us is not None
        # A state, or a number that is `resting` (as at 0), need not be repeated. A door thus need not move to be found
        # again: any message of its device will do. Any other field stays silent until it has a newer usable reading.
        can_rest = (field.kind != "number" or field.resting) and not field.unusable_since_us
        return field.epoch_us == silent_us and not can_rest

    async def _input_grace_ms(self, name: str, sensor: _Sensor, limit_ms: int, *, had_grace: bool) -> int:
        """Return how much longer an interrupted input must be connected before its overdue sensor counts as lost."""
        # The wait is measured in uptime, which stands still while the input is disconnected. `total_ms` is the uptime
        # now, and `interrupted_ms` that at the last interruption, or None if there was none. For example, after an
        # interruption at 50 minutes, a sensor with a limit of 10 minutes is awaited until an uptime of 60 minutes.
        if (uptime := await uptime_behind(self._store, self._members, name)) is None:
            return 0
        # Further interruptions do not restart the wait, or an unstable input could hide a loss forever. An uptime that
        # has gone back belongs to a new input, and only that begins a new wait.
        if sensor.awaited_ms is None or sensor.awaited_ms > (uptime.interrupted_ms or 0):
            sensor.awaited_ms = uptime.interrupted_ms
        if sensor.awaited_ms is None:
            return 0
        # `first_ms` is the wait after the input's first connection. If the sensor has already had a grace period for
        # the node's outage, it is owed only the time for which this alarm has run without the input being connected.
        delay_ms = max(1, self._clock.monotonic_ms() - self._began_ms - uptime.total_ms)
        first_ms = min(limit_ms, delay_ms if had_grace else FIRST_CONNECTION_MS)
        # An `awaited_ms` of 0 means that the input had never been connected before.
        until_ms = sensor.awaited_ms + limit_ms if sensor.awaited_ms else first_ms
        return until_ms - uptime.total_ms

    async def _without_events(self, name: str, sensor: _Sensor) -> Loss | None:
        """Handle a stream that has no events. It is forgotten, unless the alarm names it or has no other sensor."""
        had_event = await self._store.streams.had_event(name, 0)
        if await self._store.streams.exists(name):  # Its first event has arrived since the read.
            sensor.due_ms = sensor.read_ms
            return None
        self._announced.discard(name)
        # The last sensor is kept, so that the owner learns that the alarm has nothing left to watch.
        if name != self._condition.stream and len(self._sensors) > 1:
            del self._sensors[name]
            return None
        if not had_event:
            return None
        if name != self._condition.stream:  # the pattern may get another stream at any time
            sensor.due_ms = sensor.read_ms + sensor.pause_ms
        what = "has no readings, because its events were removed"
        return Loss(sensor.title or name, what, "check the sensor, or choose another stream")

    def _is_replaced(self, stream: ShownStream, sensor: _Sensor, successor: ShownStream | None) -> bool:
        """Whether the stream has got a successor or lost its description, and has had no event since."""
        name = stream.stream_id
        # A description counts only if it says more than which stream this one continues.
        if is_described := replace(self._index.described(name), continues=None) != StreamDescription(name):
            self._announced.add(name)
        # Nothing has replaced a stream that has no successor, and either still has a description or never had one.
        if name not in self._successors and (is_described or name not in self._announced):
            sensor.replaced_us = None
            return False
        if sensor.replaced_us is None:
            sensor.replaced_us = stream.epoch_us
        # A new leader can tell from the overlap that both streams are in use.
        overlaps = (
            successor and stream.first_epoch_us < successor.first_epoch_us < stream.epoch_us - _OVERLAP_US
        )
        if stream.epoch_us <= sensor.replaced_us and not (overlaps and is_described):
            return True
        if not is_described:
            self._announced.discard(name)
        return False


def _dated_back(field: ShownField, sensor: _Sensor) -> ShownField:
    """Return `field` with the time of its last usable reading, if the later ones are doubtful."""
    # A new leader surveys before it has scanned, and must not end a silence for a reading that it has not judged.
    is_unjudged = sensor.usable is None and sensor.silent_us is not None and sensor.silent_us < field.epoch_us
    if not (sensor.doubted or is_unjudged):
        return field
    doubted_us = sensor.doubted[0] if sensor.doubted else field.epoch_us
    usable_us = sensor.usable[0] if sensor.usable else sensor.silent_us or doubted_us
    field = replace(field, epoch_us=usable_us, unusable_since_us=doubted_us)
    after_us, at_us = silence(field, usable_us, reports_daily=True)
    return replace(field, silent_after_us=after_us, silent_at_us=at_us)


def _silence(stream: ShownStream, field: ShownField | None) -> str:
    if field is None:
        return "has no usable reading"
    what = "has been silent"
    since_us = stream.epoch_us
    if field.epoch_us < since_us and (field.regular or field.unusable_since_us):
        what = f"has had no usable reading of {short(field.label)}"
        since_us = field.epoch_us
    # The slice keeps the date, the hour and the minute.
    return f"{what} since {timestamp(since_us)[:16].replace('T', ' ')} UTC"
