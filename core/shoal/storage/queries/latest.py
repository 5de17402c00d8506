"""Finds streams by their ids, and reads their latest values.

Each statement covers many streams and returns one JSON value, because fetching each row separately acquires the GIL.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

import apsw

from shoal.model.reads.latest import LatestStream, StreamSearch, latest_fields
from shoal.model.rows import CLOCK_US, CONTENT_TYPE, DATA, EVENT_TYPE, POSITION, STREAM_ID, VERSION, Row
from shoal.model.time.timestamps import happened
from shoal.storage.queries.filters import VISIBLE, glob, glob_literal, happened_at, scalar, visible_arguments
from shoal.storage.tables import time_index
from shoal.store.common.ports import ScanView
from shoal.types import decode_payload, timestamp

RECENT_EVENTS: Final = 16
LATE_EVENTS: Final = 2_048
"""How many of a stream's last events are searched for newer ones, if the stream ends with a late batch."""
RECENT_BYTES: Final = 64 * 1024
"""How much data is decoded for each stream."""


class _Event(NamedTuple):
    """An event without its data. `recorded_us` is the time of its append. Events are ordered by `clock_us`."""

    clock_us: int
    position: int
    recorded_us: int
    type: str
    content_type: str | None
    size: int


def stream_ids(connection: apsw.Connection, view: ScanView, search: StreamSearch, count: int) -> list[str]:
    """Return the ids of the first `count` readable streams that match `search`, in ascending order."""
    # SQLite's lower() knows only ASCII, so the pattern lists both cases of each letter.
    cases = ({each for each in (c, c.lower(), c.upper()) if len(each) == 1} for c in search.text or "")
    text = "".join(f"[{''.join(each)}]" if len(each) > 1 else glob_literal(*each) for each in cases)
    arguments = visible_arguments(view) | {
        # SQLite cannot derive an index range from a bound pattern. UTF-8 text never contains the byte FF.
        "start": max(
            search.stream_id or "", search.prefix or "", re.split(r"[*?]", search.pattern or "")[0], key=len
        ),
        "stream": search.stream_id,
        "prefix": glob_literal(search.prefix or "") + "*",
        "pattern": glob(search.pattern or "*"),
        "text": f"*{text}*",
        "excluded": "" if search.exclude_prefix is None else glob_literal(search.exclude_prefix) + "*",
        "after": search.after or "",
        "tail": json.dumps([*{row[STREAM_ID] for row in view.tail}]),
        "count": count,
    }
    matches = (
        "name >= max(:start, :after) AND name <= ifnull(:stream, :start || x'ff') AND name <> :after "
        "AND name = ifnull(:stream, name) AND name GLOB :prefix AND name GLOB :pattern AND name GLOB :text "
        "AND name NOT GLOB :excluded"
    )
    sql = f"""
        SELECT json_group_array(name) FROM (
            SELECT name FROM (
                SELECT name FROM stream s WHERE {matches}
                AND EXISTS (SELECT 1 FROM (SELECT s.version) e WHERE {VISIBLE}) ORDER BY name LIMIT :count
            ) UNION SELECT name FROM (SELECT value AS name FROM json_each(:tail)) WHERE {matches}
        )
    """  # noqa: S608 - constants
    return sorted(json.loads(scalar(connection, sql, **arguments)))[:count]


def latest(connection: apsw.Connection, view: ScanView, names: Sequence[str]) -> list[LatestStream]:
    """Return the latest values of each named stream that has readable events."""
    tails: dict[str, list[Row]] = defaultdict(list)
    for row in view.tail:
        tails[row[STREAM_ID]].append(row)
    stored = _stored(connection, view, names, RECENT_EVENTS)
    # An event happens before it is appended. Earlier appends can therefore hold a newer event only after a late batch.
    late = [
        name
        for name, (_, _, events) in stored.items()
        if len(events) == RECENT_EVENTS and min(each.recorded_us for each in events) > max(events).clock_us
    ]
    stored |= _stored(connection, view, late, LATE_EVENTS)
    heads: dict[str, tuple[int, int, int]] = {}
    decoded: dict[str, list[_Event]] = {}
    payloads: dict[int, bytes] = {}
    for name in names:
        rows = tails[name]
        if name not in stored and not rows:
            continue
        version, first_us, events = stored.get(name) or (0, happened(rows[0]), [])
        events = sorted([*events, *map(_of_row, rows[-LATE_EVENTS:])], reverse=True)[:RECENT_EVENTS]
        heads[name] = (
            rows[-1][VERSION] if rows else version,
            events[0].clock_us,
            min(first_us, events[-1].clock_us),
        )
        small = [each for each in events if each.size <= RECENT_BYTES]
        decoded[name] = small[: sum(size <= RECENT_BYTES for size in accumulate(each.size for each in small))]
        payloads |= {row[POSITION]: row[DATA] for row in rows[-LATE_EVENTS:]}
    payloads |= _payloads(connection, [each.position for events in decoded.values() for each in events])
    found = []
    for name, (version, last_us, first_us) in heads.items():
        fields = latest_fields(
            (each.clock_us, each.type, decode_payload(payloads[each.position], each.content_type))
            for each in decoded[name]
        )
        found.append(LatestStream(name, version, timestamp(last_us), last_us, first_us, fields))
    return found


def _of_row(row: Row) -> _Event:
    return _Event(
        happened(row), row[POSITION], row[CLOCK_US], row[EVENT_TYPE], row[CONTENT_TYPE], len(row[DATA])
    )


def _stored(
    connection: apsw.Connection, view: ScanView, names: Sequence[str], among: int
) -> dict[str, tuple[int, int, list[_Event]]]:
    """Map each stream to its version, the time of its first event, and the newest of its last `among` events."""
    time = happened_at(connection)
    readable = "FROM event e WHERE e.stream = s.id AND e.version >= s.first AND e.position <= :base"
    first_time = f"SELECT {time} {readable} ORDER BY e.version LIMIT 1"
    sql = f"""
        SELECT json_group_array(json_array(s.name, s.version, ({first_time}), json((
            SELECT json_group_array(json_array(
                {time}, e.position, {time_index.CLOCK_US}, t.name, e.content_type, length(e.data)
            )) FROM event e JOIN type t ON t.id = e.type WHERE e.position IN (
                SELECT position FROM (SELECT e.position, {time} AS time {readable} ORDER BY e.version DESC LIMIT :among)
                ORDER BY time DESC, position DESC LIMIT {RECENT_EVENTS}
            )
        )))) FROM (
            SELECT s.id, name, version, max(visible_from, j.value) AS first
            FROM json_each(:hidden) j CROSS JOIN stream s ON name = j.key WHERE NOT tombstoned
        ) s
    """  # noqa: S608 - constants
    hidden = json.dumps({name: view.hidden.get(name, 0) for name in names})
    rows = json.loads(scalar(connection, sql, hidden=hidden, base=view.base, among=among))
    return {
        name: (version, first_us, [*map(_Event._make, events)])
        for name, version, first_us, events in rows
        if events
    }


def _payloads(connection: apsw.Connection, positions: Sequence[int]) -> Iterator[tuple[int, bytes]]:
    sql = (
        "SELECT json_group_array(json_array(e.position, hex(e.data))) "
        "FROM json_each(:positions) j CROSS JOIN event e ON e.position = j.value"
    )
    for position, data in json.loads(scalar(connection, sql, positions=json.dumps(positions))):
        yield position, bytes.fromhex(data)
