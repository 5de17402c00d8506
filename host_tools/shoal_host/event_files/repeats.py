"""Recognises rows that a stream seems to have already, although their event ids differ.

An id depends on the options of an import, so rows are compared by what no option changes: the values in their cells.

A row resembles a stored event in either of two cases:

- Both have the same values and the same time.
- Both end a *run* of consecutive rows with the same values, and other options, such as another time zone, could explain
  the difference between their times.

Pass each row of the file to `Repeats.follow`, and to `compare` if that returns true. At the end, `found` returns the
rows that would be stored twice. It leaves out the matches with events that the import recognises by their ids.
"""

from __future__ import annotations

import re
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from shoal.model.time.timestamps import parse_timestamp
from shoal.types import Event
from shoal_host.event_files.cells import NO_READING, numbers_in
from shoal_host.event_files.own_times import OCCURRED_AT
from shoal_host.event_files.records import Record

RUN_ROWS: Final = 24
"""How many consecutive rows must have equal values, if their times do not show that they are the same rows."""
_ZONE_STEP_US: Final = 15 * 60 * 10**6
_ZONES_APART_US: Final = 14 * 3600 * 10**6
"""Another --time-zone is taken to explain a shift of at most this much, if it is a multiple of `_ZONE_STEP_US`."""
_PART_OF_TIME: Final = re.compile(r"\d\d?:\d\d|\d{1,4}([-./])\w{1,3}\1\d{1,4}\b|^1\d{9}(\d{3})*(\.\d+)?$")
"""Matches a time of day (8:15), a date (01-Mar-2026) or a Unix time (1772352900)."""
_LEAST_TIME: Final = 10**9
"""No smaller number matches `_PART_OF_TIME`."""

_Values = frozenset[tuple[str, str]]
"""The (column name, value) pairs of a row, without times and missing readings."""


class _Reading(NamedTuple):
    """A row's values, and its time: as the event's own time, or as the text of the cells that look like one."""

    values: _Values
    time_us: int | None
    time_text: str


class Repeat(NamedTuple):
    """A row of the file, and the stored event that it resembles."""

    record: Record
    stored: Event


class Repeats:
    """Compares a file's rows, in their order, with some `pages` of consecutive stored events.

    `first` has the file's first `RUN_ROWS` rows, or all of a shorter file.
    """

    def __init__(self, pages: Sequence[Sequence[Event]], first: Sequence[Record]) -> None:
        self._are_timed = first[0].event.occurred_at is not None
        # A run is shortened to fit a short file or short pages, but a single row is never a run.
        self._length = max(2, min(len(first), max(map(len, pages))))
        self._recent: deque[_Reading] = deque(maxlen=self._length)
        self._by_time: dict[_Reading, Event] = {}
        self._by_run: dict[tuple[_Values, ...], tuple[_Reading, Event]] = {}
        """Maps the values of a run, which is `_length` consecutive stored events, to its last reading and event."""
        self._found: dict[str, Repeat] = {}
        self._claimed: set[str] = set()
        """The ids of the stored events that the import recognises by itself, and so does not store again."""
        self._ids: set[str] = set()
        self._values: set[_Values] = set()
        runs: dict[int, tuple[tuple[_Values, ...], _Reading, Event]] = {}
        for page in pages:
            readings = self.add(page)
            for at, (reading, event) in enumerate(zip(readings, page, strict=True), 1):
                if at >= self._length:
                    runs[event.version] = _run(readings[at - self._length : at]), reading, event
        # Values that hardly change, or that come in cycles, also recur in rows that are really new.
        counts = Counter(run for run, _, _ in runs.values())
        for run, reading, event in runs.values():
            if counts[run] == 1 and len(set(run)) >= max(2, self._length // 3):
                self._by_run[run] = reading, event

    def add(self, events: Sequence[Event]) -> list[_Reading]:
        """Compare the following rows also with these stored events, by their times. Return their readings."""
        readings = [_stored_reading(event, are_timed=self._are_timed) for event in events]
        for reading, event in zip(readings, events, strict=True):
            self._ids.add(event.event_id)
            self._values.add(reading.values)
            if reading.values and (reading.time_us is not None or reading.time_text):
                self._by_time[reading] = event
        return readings

    def follow(self, record: Record) -> bool:
        """Take the file's next row. Return whether a stored event has its values, in which case call `compare`."""
        time = record.event.occurred_at
        time_us = None if time is None else parse_timestamp(time, "occurred_at")
        self._recent.append(_reading(record.event.data, time_us))
        return self._recent[-1].values in self._values

    def compare(self, record: Record, ids: Iterable[str | None]) -> None:
        """Look for an event that resembles the latest row. The import recognises that row by any of `ids`."""
        self._claimed |= self._ids.intersection(ids)
        reading = self._recent[-1]
        stored = self._by_time.get(reading)
        if stored is None and (run := self._by_run.get(_run(self._recent))) and _may_be_same(reading, run[0]):
            stored = run[1]
        if stored is not None:
            self._found.setdefault(stored.event_id, Repeat(record, stored))

    def found(self) -> list[Repeat]:
        """Return the rows that resemble an event which the import does not recognise as one of the file's rows."""
        return [repeat for event_id, repeat in self._found.items() if event_id not in self._claimed]


def _run(readings: Iterable[_Reading]) -> tuple[_Values, ...]:
    return tuple(reading.values for reading in readings)


def _may_be_same(one: _Reading, other: _Reading) -> bool:
    """Return whether other options for times could have made both readings from the same row."""
    if one.time_us is not None and other.time_us is not None:
        apart_us = abs(one.time_us - other.time_us)
        return apart_us <= _ZONES_APART_US and apart_us % _ZONE_STEP_US == 0
    if one.time_us is None and other.time_us is None:
        return one.time_text == other.time_text
    # Only one has a time of its own. The other must have a cell that --time-column could have made into that time.
    return bool((one if one.time_us is None else other).time_text)


def _stored_reading(event: Event, *, are_timed: bool) -> _Reading:
    """Return a stored event as a reading, with the event's time only if that seems to come from a file.

    The metadata shows this for a time column. Otherwise it is assumed if the new rows have times (`are_timed`) and no
    cell of the event looks like a time.
    """
    untimed = _reading(event.data_raw, None)
    has_own_time = f'"{OCCURRED_AT}"'.encode() in (event.metadata_raw or b"") or (
        are_timed and not untimed.time_text
    )
    return _Reading(untimed.values, event.clock_us, "") if has_own_time else untimed


def _reading(data: bytes, time_us: int | None) -> _Reading:
    values = set()
    times = []
    for name, cell in _cells(data):
        if type(cell) in {int, float} and abs(cell) < _LEAST_TIME:
            values.add((name.casefold(), repr(float(cell))))
        elif cell is None:
            continue
        elif _PART_OF_TIME.search(text := str(cell)):
            times.append(text)
        elif (value := _plain(text)) is not None:
            values.add((name.casefold(), value))
    return _Reading(frozenset(values), time_us, " ".join(sorted(times)) if time_us is None else "")


def _cells(data: bytes) -> Iterable[tuple[str, Any]]:
    try:
        decoded: Any = msgspec.json.decode(data)
    except (ValueError, RecursionError):  # binary data has no cells
        return ()
    return decoded.items() if isinstance(decoded, dict) else [("", decoded)]


@lru_cache(maxsize=1024)
def _plain(text: str) -> str | None:
    """Return one spelling for a cell, whether it was read as text or as a number. None means no reading."""
    if not text or NO_READING.fullmatch(text):
        return None
    return next((repr(float(number)) for number in numbers_in(text).values()), text)
