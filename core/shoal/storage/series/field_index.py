"""Brings the field indexes of streams (shoal.model.series.field_index) up to date, in steps of limited size."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import apsw

from shoal.model.series.field_index import FieldIndex, Indexed, Sample
from shoal.storage.extents import (
    altered_ranges,
    is_altered,
)
from shoal.storage.filters import happened_at, scalar
from shoal.storage.tables.schema import CORRECTIONS
from shoal.storage.tables.time_index import CLOCK_US
from shoal.store.common.ports import ScanView
from shoal.types import decode_payload

STEP_EVENTS: Final = 2_048
STEP_BYTES: Final = 256 * 1024
REQUEST_STEPS: Final = 12
"""How many steps a request waits for. Longer streams are indexed in the background."""


class _Gap(NamedTuple):
    """Versions that an index lacks. They are read from `near`, which borders on the index, towards `far`."""

    name: str
    near: int
    far: int


def update(
    connection: apsw.Connection, view: ScanView, known: Mapping[str, FieldIndex | None], steps: int
) -> dict[str, Indexed]:
    """Drop what is outdated from the `known` indexes, and add events to them for at most `steps` steps."""
    corrections = scalar(connection, "SELECT value FROM meta WHERE key = :key", key=CORRECTIONS)
    indexes = {name: FieldIndex() for name in known}
    lasts = dict.fromkeys(known, -1)
    for name, first, last, chain in _extents(connection, view, known):
        index = known[name]
        is_current = index and index.high <= last and (index.chain, index.corrections) == (chain, corrections)
        if not (index and is_current and not _has_altered(index) and index.remove_before(first)):
            index = FieldIndex(first, last + 1, last, corrections=corrections)
        indexes[name], lasts[name] = index, last
    costs: Counter[str] = Counter()
    for _ in range(steps):
        if gaps := [gap for name, index in indexes.items() if (gap := _gap(name, index, lasts[name]))]:
            costs += _read(connection, indexes, gaps)
    for name, _, _, chain in _extents(connection, view, indexes):
        indexes[name].chain = chain
    return {
        name: Indexed(index, costs[name], _gap(name, index, lasts[name]) is None)
        for name, index in indexes.items()
    }


def _has_altered(index: FieldIndex) -> bool:
    return bool(altered_ranges()) and any(
        is_altered(one.position) for _, kept in index.samples() for one in kept
    )


def _extents(
    connection: apsw.Connection, view: ScanView, indexes: Mapping[str, FieldIndex | None]
) -> list[tuple[str, int, int, str]]:
    """Return the name, the first and last stored version, and the hash at the index's end, for each readable stream."""
    sql = """
        SELECT json_group_array(json_array(name, max(visible_from, j.value ->> 0), (
            SELECT e.version FROM event e WHERE e.stream = s.id AND e.position <= :base ORDER BY e.version DESC LIMIT 1
        ), (SELECT hex(e.chain) FROM event e WHERE e.stream = s.id AND e.version = j.value ->> 1)))
        FROM json_each(:streams) j CROSS JOIN stream s ON name = j.key WHERE NOT tombstoned
    """
    streams = {name: (view.hidden.get(name, 0), each.high if each else -1) for name, each in indexes.items()}
    rows = json.loads(scalar(connection, sql, streams=json.dumps(streams), base=view.base))
    return [
        (name, first, last, chain) for name, first, last, chain in rows if last is not None and first <= last
    ]


def _gap(name: str, index: FieldIndex, last: int) -> _Gap | None:
    if index.high < last:
        return _Gap(name, index.high + 1, last)
    return _Gap(name, index.low - 1, index.first) if index.low > index.first else None


def _read(connection: apsw.Connection, indexes: Mapping[str, FieldIndex], gaps: list[_Gap]) -> Counter[str]:
    """Add one step's worth of events to the indexes, and return the cost for each stream.

    Short gaps come first, so that no long one delays them.
    """
    wanted: dict[str, range] = {}
    left = STEP_EVENTS
    for name, near, far in sorted(gaps, key=lambda gap: abs(gap.far - gap.near)):
        direction = 1 if near <= far else -1
        if versions := range(near, far + direction, direction)[:left]:
            wanted[name] = versions
            left -= len(versions)
    sql = f"""
        SELECT json_group_array(json_array(
            s.name, e.version, e.position, {CLOCK_US}, {happened_at(connection)}, t.name, e.content_type, length(e.data)
        )) FROM json_each(:versions) j CROSS JOIN stream s ON s.name = j.key
        CROSS JOIN event e ON e.stream = s.id AND e.version BETWEEN j.value ->> 0 AND j.value ->> 1
        CROSS JOIN type t ON t.id = e.type
    """  # noqa: S608 - constants
    limits = json.dumps({name: sorted((each[0], each[-1])) for name, each in wanted.items()})
    rows = {(row[0], row[1]): row for row in json.loads(scalar(connection, sql, versions=limits))}
    if altered_ranges():
        rows = {key: row for key, row in rows.items() if not is_altered(row[2])}
    costs: Counter[str] = Counter()
    chosen, left_bytes = [], STEP_BYTES
    for name, versions in wanted.items():
        index = indexes[name]
        for version in versions:
            if left_bytes <= 0:
                break
            costs[name] += 1
            if row := rows.get((name, version)):
                chosen.append(row)
                left_bytes -= row[-1]
                costs[name] += row[-1] // 1024
            if version > index.high:
                index.high = version
            else:
                index.low = version
    data = dict(payloads_at(connection, [row[2] for row in chosen]))
    events = defaultdict(list)
    for name, version, position, arrived_us, own_us, event_type, content_type, _ in chosen:
        value = decode_payload(data[position], content_type)
        events[name].append((event_type, Sample(min(own_us, arrived_us), position, version, own_us, value)))
    for name, found in events.items():
        indexes[name].add(found)
    return costs


def payloads_at(connection: apsw.Connection, positions: Sequence[int]) -> Iterator[tuple[int, bytes]]:
    """Yield the position and the data of each stored event among `positions`."""
    sql = (
        "SELECT json_group_array(json_array(e.position, hex(e.data))) "
        "FROM json_each(:positions) j CROSS JOIN event e ON e.position = j.value"
    )
    for position, data in json.loads(scalar(connection, sql, positions=json.dumps(positions))):
        yield position, bytes.fromhex(data)
