"""Finds the streams in which several sensors take turns, such as on the one topic of rtl_433 or of a gateway."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from shoal.errors import StreamNotFound, StreamTombstoned
from shoal.features.alarms.evaluation import short
from shoal.features.alarms.probes import Sources, last_event
from shoal.features.alarms.rules import ValueCondition
from shoal.features.alarms.sensor_names import ID, Names, names_in, take_turns
from shoal.model.series.series import FieldPath, field_name, field_path, value_at
from shoal.sensors.inputs import Parting
from shoal.sensors.shown import ShownStream
from shoal.types import decode_payload

_FEWEST_TURNS: Final = 4
"""It takes this many events for two sensors to return, as in A B A B. A shorter stream need not be searched."""
_PAGE: Final = 128
_SEARCHED_EVENTS: Final = 2_048
_SHOWN_NAMES: Final = 4


class _Shared(NamedTuple):
    """The fields that part a stream's sensors, some names in the first, and the input that fills the stream, if any."""

    fields: tuple[FieldPath, ...]
    names: tuple[str, ...]
    input: Parting | None


@dataclass(slots=True)
class _Stream:
    names: int | None = None
    """The hash of the names in the reading that the alarm has seen last."""
    has_new_names: bool = True
    searched_through: int = 0
    """The version up to which the last search stands."""
    shared: _Shared | None = None


class SharedStreams:
    """Searches the streams of one alarm whose readings have names, whenever those have changed."""

    def __init__(self, condition: ValueCondition, sources: Sources) -> None:
        self._condition = condition
        self._sources = sources
        self._streams: dict[str, _Stream] = {}

    def note(self, stream_id: str, names: int | None) -> bool:
        """Note the hash of a reading's names, and return whether the stream should be surveyed for that."""
        if names is None:
            return False
        known = self._streams.setdefault(stream_id, _Stream())
        is_new = names != known.names
        known.names = names
        known.has_new_names |= is_new
        return is_new

    async def survey(self, stream_id: str, stream: ShownStream | None) -> None:
        """Bring the result for a stream up to date. Raises ShoalError."""
        if (known := self._streams.get(stream_id)) is None:
            return
        if stream is None:
            del self._streams[stream_id]
        elif stream.hidden:
            self._streams[stream_id] = _Stream(known.names)
        elif (known.has_new_names or known.shared) and stream.version + 1 >= max(
            _FEWEST_TURNS, known.searched_through
        ):
            known.has_new_names = False
            known.shared, stands_for = await _search(stream_id, self._condition, self._sources)
            known.searched_through = stream.version + stands_for

    @property
    def concern_input(self) -> bool:
        """Whether an input fills any of the shared streams."""
        return any(each.shared and each.shared.input for each in self._streams.values())

    def warning(self) -> str | None:
        """Describe one of the shared streams, preferably an input's."""
        shared = {name: each.shared for name, each in self._streams.items() if each.shared}
        return _warning(shared, self._condition.field) if shared else None


async def _search(stream_id: str, condition: ValueCondition, sources: Sources) -> tuple[_Shared | None, int]:
    """Find out whether sensors take turns in a stream's newest readings. Raises ShoalError.

    Also returns for how many further events the result stands, so that long searches stay rare.
    """
    readings: list[Names] = []
    start = None
    searched = 0
    while True:
        page, start = await _read_page(stream_id, start, condition, sources)
        readings += page
        searched += _PAGE
        columns = _columns(readings)
        turns = {path: found for path, names in columns.items() if (found := take_turns(path, names))}
        # Many different names may be those of so many sensors that none has returned yet.
        may_return = any(4 * len({*names}) > _PAGE for path, names in columns.items() if path not in turns)
        if not may_return or start is None or searched >= _SEARCHED_EVENTS:
            break
        await asyncio.sleep(0)  # a read that is served from memory never yields
    stands_for = searched // 4 if searched >= _SEARCHED_EVENTS else 0
    if not turns:
        return None, stands_for
    fields = _parting([*turns], readings)
    last = await last_event(sources.store, stream_id)
    # An input recognises its events by the topic in their metadata.
    source = (
        await sources.members.input_parting(sources.store.name, last, fields)
        if last and last.metadata_raw
        else None
    )
    ids = columns.get((ID,), [])
    # Events that each have an id of their own are records, such as orders, unless they come through an input.
    if source is None and ids and len({*ids}) == len(ids):
        return None, stands_for
    return _Shared(fields, (*turns[fields[0]][:_SHOWN_NAMES],), source), stands_for


async def _read_page(
    stream_id: str, start: int | None, condition: ValueCondition, sources: Sources
) -> tuple[list[Names], int | None]:
    """Return the names in the readings from version `start` backward, and the version at which to continue."""
    types = condition.types
    path = field_path(condition.field, "field")
    async with sources.fields.reading:
        try:
            page = await sources.store.streams.read_page(
                stream_id, start, _PAGE, "backward", consistency="local"
            )
        except (StreamNotFound, StreamTombstoned):  # it was deleted during the survey
            return [], None
        events = (each for each in page.events if not each.lost and (not types or each.event_type in types))
        messages = (decode_payload(each.data_raw, each.content_type) for each in events)
        return [names_in(each, path) for each in messages if value_at(each, path) is not None], page.next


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
    paths, names, source = shared[stream_id]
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
        f", so they cancel each other's --for and incidents: give each its own stream, {how} "
        f"--stream-template {shlex.quote(template)}. Then let the alarm watch {watch}, and hide this stream's tile"
    )
