"""Finds the streams in which several sensors report, such as on the one topic of rtl_433 or of a gateway."""

from __future__ import annotations

import asyncio
import dataclasses
import shlex
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from shoal.errors import StreamNotFound, StreamTombstoned
from shoal.features.alarms.evaluation import short
from shoal.features.alarms.probes import Sources
from shoal.features.alarms.rules import ValueCondition
from shoal.features.alarms.sensors.sensor_names import (
    ID,
    Evidence,
    Names,
    names_in,
    parting_paths,
    take_turns,
)
from shoal.features.alarms.state import AlarmState
from shoal.model.series.series import FieldPath, field_name, field_path, value_at
from shoal.sensors.inputs import Parting
from shoal.sensors.shown import ShownField, ShownStream
from shoal.sensors.well_known import DIAGNOSTIC, NUMBER
from shoal.types import Event, decode_payload

_OF_RTL_433: Final = {"model", ID}
"""The keys that every message of rtl_433 has. Its `id` is always that of a radio."""
_PAGE: Final = 128
_SEARCHED_EVENTS: Final = 2_048
_SHOWN_NAMES: Final = 4
_UNCERTAIN_TURNS: Final = 16
"""After so few changes of the names, the very next one may alter the result."""


class _Shared(NamedTuple):
    """The fields that part a stream's sensors, some names in the first, and the input that fills the stream, if any.

    `searched` is the number of events that it took to find this out.
    """

    fields: tuple[FieldPath, ...]
    names: tuple[str, ...]
    input: Parting | None
    searched: int
    is_measured: bool


@dataclasses.dataclass(slots=True)
class _Stream:
    names: Names | None = None
    """The names in the reading that the alarm has seen last."""
    fields: tuple[str, ...] = ()
    """The watched fields that have come with names."""
    version: int = 0
    """The newest version in which the alarm has seen names."""
    changes: int = 0
    """How often the names have changed."""
    searched_changes: int = 0
    """What `changes` was when the last search began. It is set at the end, so that nobody relies on half a search."""
    searched_through: int = 0
    """The version up to which the last search stands, unless one of the `constant` names changes."""
    constant: Names = dataclasses.field(default_factory=dict)
    settled: frozenset[FieldPath] = frozenset()
    """The fields with names, if sensors clearly take turns and each field is `constant` or tells them apart."""
    found: tuple[FieldPath, ...] = ()
    """The fields that tell its sensors apart, as the last search has found them."""
    adopted: tuple[FieldPath, ...] = ()
    """The fields by which the alarm's probe tells them apart."""
    shared: _Shared | None = None
    is_hidden: bool = False


class _Page(NamedTuple):
    """The names in some readings, newest first. `newest` has the first reading's event, field and value."""

    readings: list[Names]
    newest: tuple[Event, str, object] | None
    is_radio: bool
    next: int | None


class SharedStreams:
    """Searches the streams of one alarm whose readings have names, whenever those have changed.

    `describe` says how a tile shows a field, given a stream, an event type, a value and the field's name.
    """

    def __init__(
        self,
        condition: ValueCondition,
        state: AlarmState,
        sources: Sources,
        describe: Callable[[str, str, object, str], ShownField],
    ) -> None:
        self._condition = condition
        self._sources = sources
        self._describe = describe
        self._streams = {name: _Stream(found=paths, adopted=paths) for name, paths in state.parted_by.items()}

    def note(self, event: Event, field: str, names: Names) -> bool:
        """Note the names that come with a field, and return whether the stream should be surveyed for them."""
        if (known := self._streams.get(event.stream_id)) is None:
            # The alarm sees all events of a new stream, so there is nothing to search for until their names change.
            known = self._streams[event.stream_id] = _Stream(None if event.version else names)
        if field not in known.fields:
            known.fields += (field,)
        known.version = max(known.version, event.version)
        if is_new := names != known.names:
            known.names = names
            known.changes += 1
            has_new_field = known.settled and not known.settled.issuperset(names)
            if has_new_field or any(names.get(path, name) != name for path, name in known.constant.items()):
                known.searched_through = 0
        return is_new

    def paths(self, stream_id: str) -> tuple[FieldPath, ...]:
        """Return the fields by which a stream's sensors are told apart."""
        return known.adopted if (known := self._streams.get(stream_id)) else ()

    def sensor_in(self, stream_id: str, names: Names | None) -> str:
        """Return the sensor of a reading, such as `id 54`, or "" if its stream has only one."""
        if not names:
            return ""
        return ", ".join(
            f"{path[-1]} {short(names[path])}" for path in self.paths(stream_id) if path in names
        )

    def is_stale(self, stream_id: str) -> bool:
        """Return whether a search of a stream may find something new. Its first event alone shows nothing."""
        known = self._streams.get(stream_id)
        return bool(
            known
            and known.changes > known.searched_changes
            and known.version >= max(1, known.searched_through)
        )

    def is_unsearched(self, stream_id: str) -> bool:
        """Return whether a stream needs its first search."""
        return self.is_stale(stream_id) and not self._streams[stream_id].searched_changes

    def is_outdated(self, stream_id: str) -> bool:
        """Return whether `adopt` would change how a stream's sensors are told apart."""
        known = self._streams.get(stream_id)
        return known is not None and known.found != known.adopted

    def adopt(self, stream_id: str) -> bool:
        """Use the result of the last search from now on, and return whether that changes anything."""
        if is_outdated := self.is_outdated(stream_id):
            self._streams[stream_id].adopted = self._streams[stream_id].found
        return is_outdated

    async def survey(self, stream_id: str, stream: ShownStream | None) -> None:
        """Bring the result for a stream up to date. Raises ShoalError."""
        if (known := self._streams.get(stream_id)) is None:
            return
        if stream is None:
            # The parts of an incident outlast their events, and keep their names.
            self._streams[stream_id] = _Stream(found=known.adopted, adopted=known.adopted)
            if not known.adopted:
                self.forget(stream_id)
            return
        known.is_hidden = stream.hidden
        # The advice depends on the input too, so it is renewed even without new names.
        is_advised = known.shared and known.shared.searched < _SEARCHED_EVENTS
        if not stream.hidden and (is_advised or self.is_stale(stream_id)):
            await self.search(stream_id)

    def forget(self, stream_id: str) -> None:
        """Forget a stream that was deleted."""
        self._streams.pop(stream_id, None)

    async def search(self, stream_id: str) -> int:
        """Find out whether several sensors report in a stream's newest readings. Return how many it has read."""
        known = self._streams[stream_id]
        changes = known.changes
        page = first = await self._read_page(stream_id, None, known.fields)
        readings = [*page.readings]
        searched = _PAGE
        while page.next is not None and searched < _SEARCHED_EVENTS and _may_return(_columns(readings)):
            await asyncio.sleep(0)  # a read that is served from memory never yields
            page = await self._read_page(stream_id, page.next, known.fields)
            readings += page.readings
            searched += _PAGE
        if first.newest is None:
            known.searched_changes = changes
            return 0
        event, name, value = first.newest
        field = self._describe(stream_id, event.event_type, value, name)
        is_measured = not NUMBER <= field.rank < DIAGNOSTIC
        evidence = Evidence(
            _columns(readings),
            is_measured=is_measured,
            is_state=field.kind != "number",
            is_hazard=bool(field.hazard),
            is_radio=first.is_radio and is_measured,
            is_from_topic=b"topic" in (event.metadata_raw or b""),
        )
        known.found = parting_paths(evidence, known.found)
        # In a stream of orders, each event has new names. Searching it only now and then keeps that cheap.
        turns = sum(one != other for one, other in pairwise(readings))
        known.searched_through = event.version + (turns - _UNCERTAIN_TURNS) // 2
        known.constant = {path: names[0] for path, names in evidence.columns.items() if len({*names}) == 1}
        known.settled = frozenset()
        known.searched_changes = changes
        known.shared = await self._advice(event, evidence, readings, searched)
        # No further search can part these sensors any more finely. If they turn out to be none, a survey notices that.
        is_advised = known.shared and searched < _SEARCHED_EVENTS and not known.is_hidden
        is_parted = evidence.columns.keys() <= {*known.constant, *known.found}
        if is_advised and is_parted and turns > _UNCERTAIN_TURNS and known.changes == changes:
            known.settled = frozenset(evidence.columns)
            known.searched_through = event.version + _SEARCHED_EVENTS
        return len(readings)

    async def _advice(
        self,
        last: Event,
        evidence: Evidence,
        readings: Sequence[Names],
        searched: int,
    ) -> _Shared | None:
        """Say how to give each sensor its own stream, if they clearly take turns."""
        columns = evidence.columns
        turns = {path: found for path, names in columns.items() if (found := take_turns(path, names))}
        if not turns:
            return None
        fields = _parting([*turns], readings)
        sources = self._sources
        # An input recognises its events by the topic in their metadata.
        source = (
            await sources.members.input_parting(sources.store.name, last, fields)
            if last.metadata_raw
            else None
        )
        ids = columns.get((ID,), [])
        # Events that each have an id of their own are records, such as orders, unless they come through an input.
        if source is None and ids and len({*ids}) == len(ids):
            return None
        return _Shared(fields, (*turns[fields[0]][:_SHOWN_NAMES],), source, searched, evidence.is_measured)

    async def _read_page(self, stream_id: str, start: int | None, fields: Sequence[str]) -> _Page:
        """Read the names that come with any of `fields`, from version `start` backward."""
        types = self._condition.types
        paths = {name: field_path(name, "field") for name in fields}
        readings = []
        newest = None
        is_radio = False
        async with self._sources.fields.reading:
            try:
                page = await self._sources.store.streams.read_page(
                    stream_id, start, _PAGE, "backward", consistency="local"
                )
            except (StreamNotFound, StreamTombstoned):  # it has just been deleted
                return _Page([], None, is_radio=False, next=None)
            for event in page.events:
                if event.lost or (types and event.event_type not in types):
                    continue
                data = decode_payload(event.data_raw, event.content_type)
                if name := next((each for each in fields if value_at(data, paths[each]) is not None), None):
                    readings.append(names_in(data, paths[name]))
                    if newest is None:
                        newest = event, name, value_at(data, paths[name])
                        is_radio = type(data) is dict and data.keys() >= _OF_RTL_433
            return _Page(readings, newest, is_radio, page.next)

    def _advised(self) -> dict[str, _Shared]:
        return {
            name: each.shared for name, each in self._streams.items() if each.shared and not each.is_hidden
        }

    @property
    def are_of_sensors(self) -> bool:
        """Whether any of the shared streams certainly has sensors, and not the hosts or nodes of a program."""
        return any(each.input or each.is_measured for each in self._advised().values())

    def warning(self) -> str | None:
        """Describe one of the shared streams, preferably an input's."""
        return _warning(shared, self._condition.field) if (shared := self._advised()) else None


def _may_return(columns: Mapping[FieldPath, Sequence[str]]) -> bool:
    """Many different names may be those of so many sensors that none has returned yet."""
    return any(4 * len({*names}) > _PAGE and not take_turns(path, names) for path, names in columns.items())


def _columns(readings: Sequence[Names]) -> dict[FieldPath, list[str]]:
    columns: dict[FieldPath, list[str]] = {}
    for names in readings:
        for path, name in names.items():
            columns.setdefault(path, []).append(name)
    return columns


def _parting(paths: Sequence[FieldPath], readings: Sequence[Names]) -> tuple[FieldPath, ...]:
    """Return as few of `paths` as tell all sensors apart. A gateway may have the same tags on each of its nodes."""

    def count_sensors(chosen: Sequence[FieldPath]) -> int:
        return len({(*map(names.get, chosen),) for names in readings})

    kept = [*paths]
    # An item's own name is the last to go, because only a template with `*` makes the list's order harmless.
    for path in sorted(paths, key=lambda each: ("*" in each, -paths.index(each))):
        if count_sensors(others := [each for each in kept if each != path]) == count_sensors(kept):
            kept = others
    return (*kept,)


def _warning(shared: Mapping[str, _Shared], field: str) -> str:
    stream_id = min(shared, key=lambda each: (shared[each].input is None, each))
    paths, names, source, *_ = shared[stream_id]
    more = f" and {len(shared) - 1:,} more" if len(shared) > 1 else ""
    if source and source.template:
        how = f"by setting {short(source.input)} again, with"
        template = source.template
    else:
        how = "as an input for just their topic does with"
        template = "/".join(("{name}/{topic}", *(f"{{data.{field_name(path)}}}" for path in paths)))
    # The event of an item has the item's fields at its top.
    to_item = max((at + 1 for path in paths for at, step in enumerate(path) if step == "*"), default=0)
    new_field = field_name((*field_path(field, "field")[to_item:],))
    watch = f"the field {short(new_field)} of those" if to_item else "those"
    return (
        f"several sensors ({short(field_name(paths[0]))} {', '.join(map(short, names))}) share {short(stream_id)}{more}"
        f", so its chart mixes them, and one of them can fail unnoticed: give each its own stream, {how} "
        f"--stream-template {shlex.quote(template)}. Then let the alarm watch {watch}, and hide this stream's tile"
    )
