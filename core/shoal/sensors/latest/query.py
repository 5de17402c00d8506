"""Reads the latest values of streams from SQLite.

Each SQL statement covers many streams and returns one JSON value. Returning many rows would acquire the GIL once per
row.

The *newest* events of a stream are those with the latest times, which after an import need not be its last versions. An
event never counts as later than its arrival. `latest` takes these steps for all streams together:

1. It finds the `RECENT_EVENTS` newest events, without their payloads. It begins with the tail in memory and a *window*
   of the last stored versions. `_search` reads earlier windows while they may have newer events. A stream is *sampled*
   if that search is given up.
2. It reads the payloads of those events, and the times of some earlier ones, which show whether packets get lost.
3. `latest_fields` describes the fields, from those events and the stream's *field index*. That index has the newest few
   values of every field, and so supplies the fields that are rarely sent.
4. It adds the fields that only roll-ups still have.
"""

# A `view` consists of SQLite's events up to the position `view.base`, and the later ones in `view.tail`. For deletes
# that SQLite has not committed yet, `view.hidden` maps each stream to its first readable version.
#
# `DEVICE_REPORTS` are the types of a microcontroller's events about itself, such as `device.booted`. They are not
# readings, so they say nothing about when or how often a sensor is heard.

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from heapq import nlargest
from itertools import accumulate
from typing import Final, NamedTuple

import apsw
from msgspec import UNSET, UnsetType

from shoal.model.encoding.names import DEVICE_REPORTS
from shoal.model.lost import is_lost
from shoal.model.rows import (
    CLOCK_US,
    CONTENT_TYPE,
    DATA,
    EVENT_TYPE,
    METADATA,
    POSITION,
    STREAM_ID,
    VERSION,
    Row,
)
from shoal.model.series.roll_ups import RollUp
from shoal.model.series.runs import HOLD_US
from shoal.model.time.timestamps import EARLIEST_US, Span, happened
from shoal.sensors.latest.field_index import Indexed, Sample
from shoal.sensors.latest.fields import (
    RECENT_EVENTS,
    Incomplete,
    LatestField,
    LatestStream,
    Wanted,
    latest_fields,
    rolled_up_fields,
    unreadable_stream,
)
from shoal.sensors.latest.indexing import REQUEST_STEPS, update
from shoal.sensors.latest.pace import Times
from shoal.sensors.latest.radio import packets_to_judge
from shoal.storage.extents import (
    altered_ranges,
    is_altered,
    only_sound,
    reads,
)
from shoal.storage.filters import (
    VISIBLE,
    happened_at,
    scalar,
    version_after,
    visible_arguments,
)
from shoal.storage.series import roll_ups
from shoal.storage.series.columns import LISTED
from shoal.storage.tables import time_index
from shoal.store.common.ports import ScanView
from shoal.types import LOST_MARK, MAX_VERSION, decode_payload, timestamp

SEARCHED_EVENTS: Final = 100_000
"""One query's budget of events to examine when it looks for the newest events of streams.

Only streams whose event times are out of order need this search. Those streams share the budget equally.
"""
MIN_SEARCHED_EVENTS: Final = 2_048
"""The smallest search budget that a stream gets, however many streams share `SEARCHED_EVENTS`."""
RECENT_BYTES: Final = 64 * 1024
"""The maximum amount of event data that is decoded per stream, apart from what its field index needs."""
# The tail enters a field index in steps of this many events, because a step has all its payloads decoded at once.
_TAIL_STEP: Final = 256
_RETAINED: Final = b'"retained":true'
"""An MQTT input puts this into the metadata of a retained message."""


class _Event(NamedTuple):
    """An event without its payload. It sorts like `Sample`, whose first four fields it shares."""

    # `own_us` is when the event says that it happened. `clock_us` is the same, but never later than the event's
    # arrival, so that an event which is dated in the future does not stay the newest.
    clock_us: int
    position: int
    version: int
    own_us: int
    type: str
    content_type: str | None
    size: int
    lost: bool


class _Cursor(NamedTuple):
    """The next event to examine when searching a stream backwards. `recorded_us` is when that event was appended."""

    version: int
    position: int
    recorded_us: int


class _Window(NamedTuple):
    """The newest `events` found in one range of a stream's versions, during a backward search.

    `earlier` locates the event just before the range. The other fields describe the whole stream: its current
    `version`, and the time and position of its first readable event.
    """

    version: int
    first_us: int
    first_position: int
    events: list[_Event]
    earlier: _Cursor | None


@reads(only_sound)
def latest(
    connection: apsw.Connection,
    view: ScanView,
    names: Sequence[str],
    indexes: Mapping[str, Indexed],
    wanted_of: Mapping[str, Wanted],
) -> list[LatestStream]:
    """Return the latest values of each named stream that has readable events.

    `indexes` has the field indexes that are cached for `view`, and the others are built here. `wanted_of` says how
    to read each stream. Altered events are left out.
    """
    if missing := dict.fromkeys(name for name in names if name not in indexes):
        indexes = {**indexes, **update(connection, view, missing, REQUEST_STEPS)}
    tails: dict[str, list[Row]] = defaultdict(list)
    for row in view.tail:
        tails[row[STREAM_ID]].append(row)
    newest = {name: nlargest(RECENT_EVENTS, map(_of_row, tails[name])) for name in names}
    # A stream has no window if all its readable events are still in the tail.
    windows = _windows(connection, view, dict.fromkeys(names, (MAX_VERSION, EARLIEST_US)), RECENT_EVENTS)
    sampled = _search(connection, view, windows, newest)
    damaged = _with_altered(connection, view)
    found = {}
    # Each stream's entry has its version, the times of its newest and its first event, and the times of its recent
    # events other than device reports.
    heads: dict[str, tuple[int, int, int, list[int]]] = {}
    to_decode: dict[str, list[_Event]] = {}
    payloads: dict[int, bytes] = {}
    for name in names:
        rows = tails[name]
        events = newest[name]
        window = windows.get(name)
        if altered_ranges():
            events = [each for each in events if not is_altered(each.position)]
        if not events:
            if window is not None:
                found[name] = unreadable_stream(name, window.version)
            continue
        # Without a window, the stream has rows in the tail. The last of them then gives the version, and 0 is not used.
        version, first_us = (
            (0, _of_row(rows[0]).clock_us) if window is None else (window.version, window.first_us)
        )
        if window is not None and is_altered(window.first_position):
            first_us = events[-1].clock_us
        heads[name] = (
            rows[-1][VERSION] if rows else version,
            events[0].clock_us,
            min(first_us, events[-1].clock_us),
            [each.clock_us for each in events if each.type not in DEVICE_REPORTS],
        )
        # Decode the newest events that together fit into `RECENT_BYTES`, and pass over any that alone exceeds it.
        small = [each for each in events if each.size <= RECENT_BYTES]
        to_decode[name] = small[
            : sum(size <= RECENT_BYTES for size in accumulate(each.size for each in small))
        ]
        payloads |= {row[POSITION]: row[DATA] for row in rows}
    payloads |= _payloads_at(connection, [each.position for events in to_decode.values() for each in events])
    newest_samples = (each[0] for name in heads for _, each in indexes[name].fields.samples())
    shown = {*payloads, *(each.position for each in newest_samples)}
    retained = _retained(connection, shown) | {
        row[POSITION] for row in view.tail if _RETAINED in (row[METADATA] or b"")
    }
    # Only a complete index shows that no event has a field any more, so that its value must come from the roll-ups.
    rolled_up = roll_ups.with_roll_ups(
        connection, view.roll_ups, [n for n in heads if indexes[n].is_complete]
    )
    # A stream with fewer than `RECENT_EVENTS` has no earlier times, and those of a damaged stream may be wrong.
    times_to_extend = {
        # The last item of a head is the list of recent times.
        name: heads[name][-1]
        for name in heads
        if len(newest[name]) == RECENT_EVENTS and name not in damaged
    }
    histories = _histories(connection, view, times_to_extend, tails)
    for name, (version, last_us, first_us, heard_us) in heads.items():
        # Add the tail to a copy of the index. Under load, a query may be cut short and repeated with the same index.
        index = indexes[name].fields.copy() if tails[name] else indexes[name].fields
        for rows in (tails[name][at : at + _TAIL_STEP] for at in range(0, len(tails[name]), _TAIL_STEP)):
            index.add(_decoded(_of_row(row), row[DATA]) for row in rows)
        # `latest_fields` compares the mean interval with the recent one, to see whether the sensor ever pauses. A daily
        # pause shows only in events that cover over a day (`HOLD_US`). For a shorter time, 0 stands for "unknown".
        mean_us = (last_us - first_us) / max(1, version - index.first) if last_us - first_us > HOLD_US else 0
        recent = (_decoded(each, payloads[each.position]) for each in to_decode[name])
        how = wanted_of[name]._replace(retained=retained)
        fields = latest_fields(recent, index, how, mean_us, histories.get(name, ()))
        heard_us.extend(each.epoch_us for each in fields)
        if name in rolled_up:
            fields += _rolled_up(connection, view, name, fields, how)
        # Roll-ups date the stream only if no reading does, and a device's reports only if nothing else does.
        time_us = max(heard_us or [each.epoch_us for each in fields] or [last_us])
        incomplete = _incomplete(indexes[name]._replace(fields=index), is_damaged=name in damaged)
        lost = sum(each.lost for each in newest[name]) or UNSET
        head = (name, version, timestamp(time_us), time_us, first_us)
        found[name] = LatestStream(*head, fields, name in sampled, lost, incomplete=incomplete)
    return [found[name] for name in names if name in found]


def _incomplete(indexed: Indexed, *, is_damaged: bool) -> Incomplete | UnsetType:
    if is_damaged:
        return "damaged"
    if not indexed.is_complete:
        return "indexing"
    # `overflow` is the last version with a field for which the index had no room. It matters only while that version is
    # readable, which is from `first` on.
    return "too_many_fields" if indexed.fields.overflow >= indexed.fields.first else UNSET


def _rolled_up(
    connection: apsw.Connection,
    view: ScanView,
    name: str,
    known: Sequence[LatestField],
    wanted: Wanted,
) -> list[LatestField]:
    with closing(roll_ups.rows(connection, view.roll_ups, name, backward=True)) as rows:
        return rolled_up_fields((RollUp(*row.key, row.end_us, row.data) for row in rows), known, wanted)


def _with_altered(connection: apsw.Connection, view: ScanView) -> set[str]:
    """Return the streams with an altered event. Even an old one may have held the latest value of a rare field."""
    if not (ranges := altered_ranges()):
        return set()
    sql = (
        "SELECT json_group_array(DISTINCT s.name) FROM json_each(:ranges) j CROSS JOIN event e "  # noqa: S608 - constants
        f"ON e.position BETWEEN j.value ->> 0 AND j.value ->> 1 CROSS JOIN stream s ON s.id = e.stream WHERE {VISIBLE}"
    )
    return {*json.loads(scalar(connection, sql, ranges=json.dumps(ranges), **visible_arguments(view)))}


def _payloads_at(connection: apsw.Connection, positions: Sequence[int]) -> dict[int, bytes]:
    sql = f"SELECT json_group_array(json_array(e.position, hex(e.data))) FROM {LISTED}"  # noqa: S608 - constants
    rows = json.loads(scalar(connection, sql, positions=json.dumps(positions)))
    return {position: bytes.fromhex(data) for position, data in rows}


def _retained(connection: apsw.Connection, positions: Iterable[int]) -> set[int]:
    sql = f"SELECT json_group_array(e.position) FROM {LISTED} WHERE instr(e.metadata, :mark)"  # noqa: S608 - constants
    return {*json.loads(scalar(connection, sql, positions=json.dumps([*positions]), mark=_RETAINED))}


def _decoded(event: _Event, data: bytes) -> tuple[str, Sample]:
    value = decode_payload(data, event.content_type)
    return event.type, Sample(event.clock_us, event.position, event.version, event.own_us, value)


def _histories(
    connection: apsw.Connection,
    view: ScanView,
    heard: Mapping[str, list[int]],
    tails: Mapping[str, list[Row]],
) -> dict[str, Times]:
    """Extend the times of each stream's newest events by as many earlier ones as it takes to recognise a radio."""
    # The times of a stream's events show whether it comes over a radio that loses packets (shoal.sensors.latest.radio).
    # `heard` has them newest first. `packets_to_judge` says how many are needed in all, or 0 if these will do.
    counts = {name: count for name, times_us in heard.items() if (count := packets_to_judge((*times_us,)))}
    if not counts:
        return {}
    sql = f"""
        SELECT json_group_object(s.name, json((
            SELECT json_group_array(min({happened_at(connection)}, {time_index.CLOCK_US})) FROM event e
            WHERE e.stream = s.id AND e.version >= max(s.visible_from, j.value ->> 0, s.version + 1 - (j.value ->> 1))
            AND +e.position <= :base
            AND e.type NOT IN (SELECT t.id FROM json_each(:reports) r CROSS JOIN type t ON t.name = r.value)
        ))) FROM json_each(:limits) j CROSS JOIN stream s ON s.name = j.key WHERE NOT s.tombstoned
    """  # noqa: S608 - constants
    limits = json.dumps({name: (view.hidden.get(name, 0), count) for name, count in counts.items()})
    stored = json.loads(
        scalar(connection, sql, limits=limits, base=view.base, reports=json.dumps([*DEVICE_REPORTS]))
    )
    histories = {}
    for name, count in counts.items():
        in_tail = (
            _of_row(row).clock_us for row in tails[name][-count:] if row[EVENT_TYPE] not in DEVICE_REPORTS
        )
        earlier = [each for each in (*stored.get(name, ()), *in_tail) if each < heard[name][-1]]
        histories[name] = (*heard[name], *sorted(earlier, reverse=True))[:count]
    return histories


def _search(
    connection: apsw.Connection, view: ScanView, windows: dict[str, _Window], newest: dict[str, list[_Event]]
) -> set[str]:
    """Search further back in each stream, from where its window ends, for events with later times.

    `newest` holds the latest events found in each stream, and is updated in place. Returns the streams whose search
    stopped early because it reached the limit on examined events.
    """
    searched = size = RECENT_EVENTS
    while True:
        # For each stream that may have newer events, this has the version at which to continue, and the time that an
        # event needs to get into `newest`.
        pending: dict[str, tuple[int, int]] = {}
        for name, window in windows.items():
            newest[name] = nlargest(RECENT_EVENTS, [*newest[name], *window.events])
            oldest_us = newest[name][-1].clock_us
            if (version := _next_version(connection, name, window, oldest_us)) is not None:
                pending[name] = version, oldest_us + 1
        if not pending or searched >= max(MIN_SEARCHED_EVENTS, SEARCHED_EVENTS // len(pending)):
            return {*pending}
        size = min(8 * size, time_index.BLOCK)
        searched += size
        windows = _windows(connection, view, pending, size)


def _next_version(connection: apsw.Connection, name: str, window: _Window, after_us: int) -> int | None:
    """Find where to continue a backward search for events that happened after `after_us`.

    Return the version of the last such candidate that precedes `window`, or None if there is no candidate.
    """
    earlier = window.earlier
    # No event counts as later than its recording. So once the search reaches an event recorded at or before `after_us`,
    # neither that event nor any older one can match.
    if earlier is None or earlier.recorded_us <= after_us:
        return None
    # The time index skips the blocks of positions in which no event is late enough.
    ranges = time_index.candidate_ranges(
        connection, Span(after_us + 1), window.first_position, earlier.position, backward=True
    )
    if (last := next(ranges, None)) is None:
        return None
    if last.high == earlier.position:
        return earlier.version
    # Convert the position to a version: that of the stream's last event at or before `last.high`.
    return (version_after(connection, name, last.high) or 0) - 1


def _of_row(row: Row) -> _Event:
    own_us = happened(row)
    times = (min(own_us, row[CLOCK_US]), row[POSITION], row[VERSION], own_us)
    return _Event(*times, row[EVENT_TYPE], row[CONTENT_TYPE], len(row[DATA]), is_lost(row))


def _windows(
    connection: apsw.Connection, view: ScanView, limits: Mapping[str, tuple[int, int]], size: int
) -> dict[str, _Window]:
    """Return a `_Window` for each stream, made from its last `size` stored events. Empty streams are left out.

    `limits` maps each stream to a pair: the highest version to consider, and the earliest event time to include.
    """
    own_time = happened_at(connection)
    time = f"min({own_time}, {time_index.CLOCK_US})"
    readable = (
        "FROM event e WHERE e.stream = s.id AND e.version BETWEEN s.first AND s.last AND e.position <= :base"
    )
    backwards = f"{readable} ORDER BY e.version DESC"
    first = f"SELECT json_array({time}, e.position) {readable} ORDER BY e.version LIMIT 1"
    earlier = (
        f"SELECT json_array(e.version, e.position, {time_index.CLOCK_US}) {backwards} LIMIT 1 OFFSET :size"
    )
    # OFFSET keeps SQLite from merging the subquery `s`, which would repeat its JSON extraction for each event.
    sql = f"""
        SELECT json_group_array(json_array(s.name, s.version, json(({first})), json(({earlier})), json((
            SELECT json_group_array(json_array(
                {time}, e.position, e.version, {own_time}, t.name, e.content_type, length(e.data),
                e.metadata_type IS '{LOST_MARK}'
            )) FROM event e JOIN type t ON t.id = e.type WHERE e.position IN (
                SELECT position FROM (SELECT e.position, {time} AS time {backwards} LIMIT :size)
                WHERE time >= s.since_us ORDER BY time DESC, position DESC LIMIT {RECENT_EVENTS}
            )
        )))) FROM (
            SELECT s.id, name, version, max(visible_from, j.value ->> 0) AS first, j.value ->> 1 AS last,
                j.value ->> 2 AS since_us
            FROM json_each(:versions) j CROSS JOIN stream s ON name = j.key WHERE NOT tombstoned
            LIMIT -1 OFFSET 0
        ) s
    """  # noqa: S608 - constants
    versions = json.dumps({name: (view.hidden.get(name, 0), *each) for name, each in limits.items()})
    rows = json.loads(scalar(connection, sql, versions=versions, base=view.base, size=size))
    return {
        name: _Window(version, start[0], start[1], [*map(_Event._make, events)], before and _Cursor(*before))
        for name, version, start, before, events in rows
        if start
    }
