"""Brings the field indexes of streams (shoal.sensors.latest.field_index) up to date, in steps of limited size.

Streams share the pages of the file, so the events of all streams are read together, in the order of their positions.

An index has the newest few values of each field, for one range of a stream's versions. A *gap* is a range that it
lacks. The gap after its end is read forwards, and then the gap before its beginning backwards. `_Reader.read` repeats
the following until no gap is left, or its budget is spent:

1. `_next_gaps` chooses gaps of one direction, and `_window` takes from them what lies in one range of positions.
2. `_scan` reads the JSON of those events without decoding it.
3. `_add` groups the events by *kind*, which is a pair of origin and outline. The *origin* is the stream and the event
   type, packed into one number. The *outline* is the JSON with the digits of its values masked, so events of one kind
   have the same fields. Going backwards, a kind is skipped if it is *settled*: the index has newer values of all its
   fields.
4. `_add_newest` decodes only the newest few events of each remaining kind, and adds them to the indexes.
"""

# For example, a sensor sends its temperature every minute, and its battery level once a week. The index keeps the
# battery level among the latest values, without a search through the week's events for each request.
#
# An index covers the versions from `low` to `high`, and its `first` is the stream's first readable version. If a stream
# has versions 0 to 999 and its index covers 600 to 949, the gaps are 950 up to 999, and then 599 down to 0. A gap is a
# `range`, whose step of 1 or -1 gives its direction.

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping, Sequence
from heapq import nlargest
from itertools import accumulate, compress
from math import inf
from typing import Any, Final, NamedTuple

import apsw

from shoal.sensors.latest.field_index import KEPT_VALUES, FieldIndex, Indexed, Sample, outlines, shape_of
from shoal.storage.extents import (
    altered_ranges,
    is_altered,
)
from shoal.storage.filters import happened_at, scalar
from shoal.storage.series.columns import LISTED, data_at, json_texts, read_columns
from shoal.storage.tables.schema import CORRECTIONS
from shoal.storage.tables.time_index import CLOCK_US
from shoal.store.common.ports import ScanView
from shoal.types import decode_payload

STEP_EVENTS: Final = 2_048
"""A step is the work of adding this many events of up to `EVENT_BYTES`, or of skipping `SKIPPED` times as many."""
EVENT_BYTES: Final = 128
SKIPPED: Final = 8
REQUEST_STEPS: Final = 12
"""How many steps a request waits for. Longer streams are indexed in the background."""
SCAN_EVENTS: Final = 12_288
SCAN_BYTES: Final = 1024 * 1024
_OUTLINED_BYTES: Final = 1_024
"""Larger events are always decoded. Their size is unknown before a scan, whose memory this limits."""
_SHORT: Final = 8
"""A gap is short if the longest one is this many times as long."""


def update(
    connection: apsw.Connection, view: ScanView, known: Mapping[str, FieldIndex | None], steps: int
) -> dict[str, Indexed]:
    """Drop what is outdated from the `known` indexes, and add events to them for about `steps` steps."""
    corrections = scalar(connection, "SELECT value FROM meta WHERE key = :key", key=CORRECTIONS)
    indexes = {name: FieldIndex() for name in known}
    streams: dict[int, _Stream] = {}
    for name, number, first, last, chain in _extents(connection, view, known):
        index = known[name]
        # The index still fits the store if its last event has the same hash, and the time corrections are the same.
        is_current = index and index.high <= last and (index.chain, index.corrections) == (chain, corrections)
        # `remove_before` forgets the values of removed events, and returns False if the index must then be rebuilt.
        if not (index and is_current and not _has_altered(index) and index.remove_before(first)):
            # A new index covers no versions. It begins at the stream's end, and grows backwards.
            index = FieldIndex(first, last + 1, last, corrections=corrections)
        indexes[name] = index
        streams[number] = _Stream(name, index, last)
    reader = _Reader(connection, streams, steps * STEP_EVENTS)
    reader.read()
    for name, *_, chain in _extents(connection, view, indexes):
        indexes[name].chain = chain
    incomplete = {each.name for each in streams.values() if each.gap()}
    return {
        name: Indexed(index, reader.costs[name], name not in incomplete) for name, index in indexes.items()
    }


def _has_altered(index: FieldIndex) -> bool:
    return bool(altered_ranges()) and any(
        is_altered(one.position) for _, kept in index.samples() for one in kept
    )


def _extents(
    connection: apsw.Connection, view: ScanView, indexes: Mapping[str, FieldIndex | None]
) -> list[tuple[str, int, int, int, str]]:
    """Return each readable stream's name, number, first and last stored version, and the hash at its index's end."""
    sql = """
        SELECT json_group_array(json_array(name, s.id, max(visible_from, j.value ->> 0), (
            SELECT e.version FROM event e WHERE e.stream = s.id AND e.position <= :base ORDER BY e.version DESC LIMIT 1
        ), (SELECT hex(e.chain) FROM event e WHERE e.stream = s.id AND e.version = j.value ->> 1)))
        FROM json_each(:streams) j CROSS JOIN stream s ON name = j.key WHERE NOT tombstoned
    """
    # `view.hidden` has first readable versions that SQLite may not show yet. It is read up to position `view.base`.
    streams = {name: (view.hidden.get(name, 0), each.high if each else -1) for name, each in indexes.items()}
    rows = json.loads(scalar(connection, sql, streams=json.dumps(streams), base=view.base))
    return [
        (name, number, first, last, chain)
        for name, number, first, last, chain in rows
        if last is not None and first <= last
    ]


class _Stream(NamedTuple):
    name: str
    fields: FieldIndex
    last: int

    def gap(self) -> range:
        """Return versions that the index lacks, beginning next to it. The newer ones come first."""
        index = self.fields
        return range(index.high + 1, self.last + 1) or range(index.low - 1, index.first - 1, -1)


def _next_gaps(streams: Mapping[int, _Stream], events: float) -> dict[int, range]:
    """Return gaps of one direction. Short ones of up to `events` in all come first, so that no long one delays them."""
    gaps = sorted(
        ((number, gap) for number, each in streams.items() if (gap := each.gap())),
        key=lambda each: len(each[1]),
    )
    gaps = [each for each in gaps if each[1].step > 0] or gaps
    sizes = [len(gap) for _, gap in gaps]
    short = [
        _SHORT * size <= sizes[-1] and total <= events
        for size, total in zip(sizes, accumulate(sizes), strict=True)
    ]
    return dict(compress(gaps, short)) or dict(gaps)


def _window(
    connection: apsw.Connection, gaps: Mapping[int, range], events: int
) -> tuple[dict[int, range], list[float]]:
    """Return the beginnings of `gaps` that lie in one range of positions and have at most about `events` events.

    Also return the first and the last position of that range.
    """
    total = sum(map(len, gaps.values()))
    step = next(iter(gaps.values())).step
    # Positions are multiplied by `step`, so that they ascend in either direction.
    of_gap = "FROM event e WHERE e.stream = j.value ->> 0 AND e.version"
    columns = [f"(SELECT :step * e.position {of_gap} = j.value ->> {at})" for at in (1, 2, 4)]
    # Each gap gets a share of `events` in proportion to its length, rounded up.
    shares = {number: -(-events * len(gap) // total) for number, gap in gaps.items()}
    # A probe has (0) the stream's number, and these versions: (1) the gap's first, (2) its last, (3) the fourth from
    # the end of its share, as a shortcut for the search below, and (4) the first beyond its share, if there is one.
    probes = [
        (number, gap[0], gap[-1], gap[: shares[number]][-4:][0], *gap[shares[number] :][:1])
        for number, gap in gaps.items()
    ]
    source = "json_each(:gaps) j"
    arguments = {"gaps": json.dumps(probes), "step": step}
    # These are the positions of versions (1), (2) and (4) of all probes, without those that have no row.
    starts, ends, beyond = (
        [*filter(None, each)] for each in read_columns(connection, columns, source, arguments)
    )
    start = min(starts, default=0)
    # `stop` is the first position outside the range. It lies where the first gap has used up its share, but at least
    # `events` positions after the start, since so many positions cannot hold too many events. If no gap exceeds its
    # share, the range covers them all. The defaults and infinities apply only if rows are missing.
    stop = max(min(beyond), start + events if starts else -inf) if beyond else max(ends, default=inf) + 1
    # Now search each gap for the version at which it passes `stop`. For a stream with a steady rate, that is near the
    # end of its share. So the search begins at (3) if that is still inside the range, and otherwise at (1).
    near = f"iif((SELECT :step * e.position {of_gap} = j.value ->> 3) < :stop, j.value ->> 3, j.value ->> 1)"
    between = f"{near} AND j.value ->> 2" if step > 0 else f"j.value ->> 2 AND {near}"
    column = (
        f"(SELECT e.version {of_gap} BETWEEN {between} AND :step * e.position >= :stop "
        f"ORDER BY e.version {'ASC' if step > 0 else 'DESC'} LIMIT 1)"
    )
    # For each gap, this is its first version outside the range, or None if the whole gap lies inside.
    (stops,) = read_columns(connection, [column], source, arguments | {"stop": stop})
    taken = {
        number: range(gap.start, gap.stop if at is None else at, step)
        for (number, gap), at in zip(gaps.items(), stops, strict=True)
        if at != gap.start
    }
    return taken, sorted((step * start, step * (stop - 1)))


class _Reader:
    """Adds events to the indexes of `streams`, which are keyed by their numbers, until `budget` events are spent."""

    def __init__(self, connection: apsw.Connection, streams: Mapping[int, _Stream], budget: float) -> None:
        self._connection = connection
        self._streams = streams
        # The budget is the work that is left, where decoding one event of up to `EVENT_BYTES` counts as 1.
        self._budget = budget
        # These are SQL expressions. The first is an event's own time. The second, by which values are ordered, is the
        # same but never later than the event's arrival, so that a value dated in the future cannot stay the newest.
        self._own_us = happened_at(connection)
        self._time_us = f"min({self._own_us}, {CLOCK_US})"
        self._settled: dict[tuple[int, Hashable], float] = {}
        """Caches `FieldIndex.settled_until_us`, by origin (see `_scan`) and either outline or shape."""
        # This counts each stream's scanned events and decoded KiB. It tells the caller whether an index is worth
        # saving.
        self.costs: Counter[str] = Counter()

    def read(self) -> None:
        """Scan the gaps, in parts whose number of events follows the size of the previous ones."""
        events = STEP_EVENTS // 2  # the first events are all decoded
        while self._budget > 0 and (gaps := _next_gaps(self._streams, self._budget)):
            taken, positions = _window(self._connection, gaps, events)
            count = sum(map(len, taken.values()))
            *scanned, size = self._scan(taken, *positions)
            # A scan that proves too large is dropped, and repeated with fewer events.
            if size <= SCAN_BYTES or events == 1:
                self._add(taken, *scanned)
                self._budget -= max(count, size / EVENT_BYTES) / SKIPPED
                events = min(SCAN_EVENTS, 2 * events)
            # Aim below the limit, so that few scans have to be repeated.
            fitting = events if not size else int(0.8 * count * SCAN_BYTES / size)
            events = max(1, min(events if size <= SCAN_BYTES else events // 2, fitting))

    def _scan(self, taken: Mapping[int, range], low: float, high: float) -> list[Any]:
        """Return the events' positions, origins (stream and type as one number), JSON, newest time and total size."""
        source = (
            "event e WHERE e.position IN (SELECT i.position FROM json_each(:versions) j CROSS JOIN event i "
            "ON i.stream = j.value ->> 0 AND i.version BETWEEN j.value ->> 1 AND j.value ->> 2)"
        )
        # Where the streams fill the range, passing over the other events is quicker than using the index. A single
        # stream always uses the index, so that the damaged pages of others do not affect it.
        others = high - low + 1 - (count := sum(map(len, taken.values())))
        if len(taken) > 1 and others <= count:
            source = "event e NOT INDEXED WHERE e.position BETWEEN :low AND :high"
            source += " AND e.stream IN (SELECT value ->> 0 FROM json_each(:versions))" if others else ""
        versions = json.dumps([(number, *sorted((each[0], each[-1]))) for number, each in taken.items()])
        return read_columns(
            self._connection,
            ["e.position", "e.stream << 32 | e.type"],
            source,
            {"versions": versions, "low": low, "high": high},
            json_texts(f"length(e.data) <= {_OUTLINED_BYTES}"),
            f"max({self._own_us})",
            "total(length(e.data))",
        )

    def _add(
        self,
        taken: Mapping[int, range],
        positions: list[int],
        origins: list[int],
        joined: bytes | None,
        newest_us: int,
    ) -> None:
        """Add the events of a scan that can change an index, and extend the indexes over the `taken` versions."""
        # `joined` has the events' JSON texts with NUL as the separator. An empty text means that an event has no
        # outline, because it is too large, not JSON, or damaged.
        texts = outlines(joined or b"")
        if len(texts) != len(positions):  # Damaged JSON contains the separator, or there are no events.
            texts = [b""] * len(positions)
        if altered_ranges():
            texts = [b"" if is_altered(at) else text for at, text in zip(positions, texts, strict=True)]
        is_forward = next(iter(taken.values())).step > 0
        # A kind is decoded in three cases: the scan goes forwards, the kind has no outline (`kind[1]` is empty) and so
        # may have any fields, or the kind is not settled.
        wanted = {
            kind
            for kind in dict.fromkeys(zip(origins, texts, strict=True))
            if is_forward or not kind[1] or not self._is_settled(kind, newest_us)
        }
        if wanted:
            events = zip(positions, zip(origins, texts, strict=True), strict=True)
            self._add_newest(
                taken, {at: kind for at, kind in events if kind in wanted and not is_altered(at)}
            )
        for number, versions in taken.items():
            name, index, _ = self._streams[number]
            index.low, index.high = min(index.low, versions[-1]), max(index.high, versions[-1])
            self.costs[name] += len(versions)

    def _is_settled(self, kind: tuple[int, bytes], newest_us: int) -> bool:
        """Whether the index already has newer values of every field in the events of this origin and outline."""
        if self._settled.get(kind, -inf) < newest_us:
            self._budget -= max(1, len(kind[1]) / EVENT_BYTES)
            origin = kind[0]
            data = decode_payload(kind[1], None)
            # The *shape* is only the fields and the types of their values. Outlines that differ in a text or in the
            # length of a number have the same shape, so the index is asked once for all of them.
            shape = origin, shape_of(data)
            if self._settled.get(shape, -inf) < newest_us and (stream := self._streams.get(origin >> 32)):
                name = scalar(
                    self._connection, "SELECT name FROM type WHERE id = :id", id=origin & 0xFFFF_FFFF
                )
                self._settled[shape] = stream.fields.settled_until_us(name, data)
            self._settled[kind] = self._settled.get(shape, -inf)
        return self._settled[kind] >= newest_us

    def _add_newest(self, taken: Mapping[int, range], events: Mapping[int, tuple[int, bytes]]) -> None:
        """Decode and add the newest events of each kind. `events` has their origins and outlines by position."""
        columns = [
            self._time_us,
            "e.position",
            "e.version",
            self._own_us,
            "e.stream",
            "t.name",
            "length(e.data)",
        ]
        source = f"{LISTED} CROSS JOIN type t ON t.id = e.type"
        alike = defaultdict(list)
        for row in zip(
            *read_columns(self._connection, columns, source, {"positions": json.dumps([*events])}),
            strict=True,
        ):
            # By `columns`, a row has the position at 1, the version at 2 and the stream at 4. Rows sort by time.
            # A scan of a whole range of positions may also have found versions that were not asked for.
            if row[2] in taken.get(row[4], ()):
                kind = events[row[1]]
                # An event without an outline may have any fields, so it forms a group of its own.
                alike[kind if kind[1] else row[1]].append(row)
        chosen: list[Sequence[Any]] = []
        for rows in alike.values():
            rows.sort(reverse=True)
            # The index also needs the highest version that it does not keep. When old events are removed, that shows
            # whether a dropped value would now be among the newest, so that the index must be rebuilt.
            chosen += rows[:KEPT_VALUES] + nlargest(1, rows[KEPT_VALUES:], key=lambda row: row[2])
        data = dict(data_at(self._connection, [row[1] for row in chosen]))
        samples_by_stream = defaultdict(list)
        for time_us, position, version, own_us, number, event_type, size in chosen:
            samples_by_stream[number].append(
                (event_type, Sample(time_us, position, version, own_us, data[position]))
            )
            self.costs[self._streams[number].name] += size // 1024
            self._budget -= max(1, size / EVENT_BYTES)
        self._budget -= len(events) / SKIPPED
        for number, samples in samples_by_stream.items():
            self._streams[number].fields.add(samples)
