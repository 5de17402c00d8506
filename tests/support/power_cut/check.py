"""Checks a disk image after a simulated power cut, by comparing it with the same run without a power cut."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

import apsw

from shoal.config import Config, StoreConfig
from shoal.model.encoding.names import ERASURE_PREFIX
from shoal.model.machine import clock_periods
from shoal.storage.disk.files import RealFiles
from shoal.storage.disk.generation import layout_of
from shoal.storage.engine.engine import Settings
from shoal.storage.journal.segment import Identity
from shoal.storage.recovery import Opened, open_storage
from shoal.storage.tables.deletions_db import deletion_of, deletion_table, has_deletions
from shoal.storage.tables.hash_chain import GENESIS, link
from shoal.types import Event
from tests.support.power_cut.model import Model, State, StoredEvent, StreamState
from tests.support.power_cut.subscriptions import Subscribed, differences, read_subscribed
from tests.support.power_cut.workload import Requested, Responded

MAIN, LATE = "main", "late"
OWN = "own"
SEGMENT_BYTES = 16 * 1024
COMMIT_ROWS = 12

_EVENTS = """
    SELECT stream.name, event.version, position, event_id, type.name, epoch_us, data, content_type,
           metadata, metadata_type, tags, own_id, coalesce(reading_us, epoch_us), event.chain
    FROM event JOIN stream ON stream.id = event.stream JOIN type ON type.id = event.type
    WHERE event.version >= visible_from AND NOT tombstoned
    ORDER BY position
"""
_ITS_STREAM = "JOIN stream s ON s.id = d.stream"
_COUNTS = """
    SELECT (SELECT count(*) FROM event), (SELECT total(events) FROM type),
           (SELECT count(*) FROM tagged), (SELECT total(events) FROM tag)
"""


class Found(NamedTuple):
    """The contents of a store's database file.

    `rows` has one row per event, including its clock reading and its hash in the stream's hash chain. Deleted events
    are omitted, because their rows may be removed at any time. `bases` maps each stream to the hash that precedes its
    first remaining event.
    """

    position: int
    rows: list[tuple[Any, ...]]
    streams: dict[str, StreamState]
    heads: dict[str, bytes]
    snapshots: frozenset[tuple[str, int, str]]
    counts: tuple[int, ...]
    subscribed: Subscribed = Subscribed()
    bases: Mapping[str, bytes] = MappingProxyType({})
    removed: frozenset[tuple[str, str, int]] = frozenset()

    @property
    def state(self) -> State:
        """The store's contents as a `State`, for comparison with the model."""
        return State(
            self.position, frozenset(self.streams.items()), self.snapshots, self.subscribed, self.removed
        )


class Problem(AssertionError):
    """The disk image is in a state that a correct store could not leave after a power cut."""


def reopen(data_dir: Path) -> Opened:
    """Recover a data directory on the real file system, with no simulated faults."""
    places = layout_of(Config(data_dir=data_dir, stores=stores_in(data_dir)))
    return open_storage(
        RealFiles(),
        places,
        Settings(COMMIT_ROWS, 1 << 20, 1 << 18, 1 << 20),
        lambda: Identity("cluster", "node", bytes(16)),
        segment_bytes=SEGMENT_BYTES,
        floor_bytes=0,
    )


def stores_in(data_dir: Path) -> tuple[StoreConfig, ...]:
    """Return a store configuration that gives the store `main` a directory of its own."""
    return (StoreConfig(MAIN, data_dir=data_dir / OWN),)


def read(opened: Opened, name: str) -> Found:
    """Reads everything in a store. The result is empty if the store does not exist."""
    store = opened.engine.stores.get(name)
    if store is None:
        return Found(0, [], {}, {}, frozenset(), (0, 0, 0, 0))
    return read_file(store.db.connection, store.state.position)


def read_file(connection: apsw.Connection, position: int) -> Found:
    """Reads everything in one SQLite file."""
    streams: dict[str, StreamState] = {}
    heads: dict[str, bytes] = {}
    query = "SELECT id, name, version, visible_from, tombstoned, chain FROM stream"
    for number, name, version, visible_from, tombstoned, chain in connection.execute(query):
        deletion = None if tombstoned else deletion_of(connection, number)
        recreated_from = None if deletion is None else deletion.recreated_from
        streams[name] = StreamState(
            version,
            visible_from,
            bool(tombstoned),
            visible_from if recreated_from is None else recreated_from,
        )
        heads[name] = chain
    snapshots = frozenset(
        (name, version, data.decode().strip('"'))
        for name, version, data in connection.execute("SELECT stream, version, data FROM snapshot")
        if not name.startswith((clock_periods.DOCUMENT_ID, ERASURE_PREFIX))
    )
    (counts,) = connection.execute(_COUNTS)
    return Found(
        position,
        list(connection.execute(_EVENTS)),
        streams,
        heads,
        snapshots,
        counts,
        read_subscribed(connection),
        dict(connection.execute(f"SELECT s.name, d.chain FROM {deletion_table(connection)} d {_ITS_STREAM}")),
        frozenset(connection.execute("SELECT kind, name, position FROM removed"))
        if has_deletions(connection)
        else frozenset(),
    )


class Reference:
    """The expected contents of a store, taken from a run without a power cut.

    The store's rows and its state after each change are indexed, because thousands of disk images are compared with
    them. `base` is the number of changes that were already on disk when the test began to record writes.
    """

    def __init__(self, name: str, found: Found, model: Model, base: int, marks: Iterable[object]) -> None:
        _check_uncut(found, model)
        self.name = name
        self.model = model
        self._bounds = list(bounds(name, base, marks))
        self.rows = found.rows
        self._by_position = {row[2]: row for row in found.rows}
        self._steps: dict[State, list[int]] = {}
        for step, state in enumerate(model.states):
            self._steps.setdefault(state, []).append(step)

    def check(self, found: Found, marks: Sequence[object]) -> int:
        """Checks that the disk image holds every acknowledged change, and only changes that were requested.

        Returns the index of the model state that the image matches. Raises Problem.
        """
        least, most = self._bounds[len(marks)]
        steps = self._steps.get(found.state, [])
        fitting = [step for step in steps if least <= step <= most]
        if not fitting:
            raise Problem(_explain(found, least, most, steps, self.model))
        if found.rows != self.rows[: found.position]:
            check_rows(found, self._by_position)
            for row in found.rows:
                if row[2] not in self._by_position:  # it was deleted later
                    _check_content(row, self.model)
        rows, by_type, tagged, by_tag = found.counts
        if (rows, tagged) != (by_type, by_tag):
            raise Problem(f"the counts do not agree: {found.counts}")
        return fitting[0]


def bounds(name: str, least: int, marks: Iterable[object]) -> Iterator[tuple[int, int]]:
    """Yields the (earliest, latest) model state that may survive a power cut, at each point of a run.

    `marks` lists the run's requests and responses. One pair is yielded at the start, and one after each mark. The
    earliest state is the last acknowledged one. Each request in flight allows one later state.
    """
    in_flight = 0
    yield least, least
    for mark in marks:
        if isinstance(mark, Requested) and mark.store == name:
            in_flight += 1
        elif isinstance(mark, Responded) and mark.store == name:
            in_flight -= 1
            least = mark.step
        yield least, least + in_flight


def _check_uncut(found: Found, model: Model) -> None:
    """Checks that the run without a power cut stored exactly the acknowledged events, with correct hash chains."""
    if found.state != model.states[-1]:
        raise Problem("the uncut run does not match its responses")
    check_chains(found)
    check_rows(found, {})
    for row in found.rows:
        _check_content(row, model)


def _check_content(row: tuple[Any, ...], model: Model) -> None:
    event, stored = Event(*row[:11]), model.events[row[2] - 1]
    seen = StoredEvent(
        event.stream_id,
        event.version,
        event.event_id if row[11] else None,
        event.event_type,
        event.data,
        event.metadata or None,
        event.tags or None,
    )
    if seen != stored:
        raise Problem(f"position {row[2]} holds {seen}, not {stored}")


def check_rows(found: Found, reference: dict[int, tuple[Any, ...]]) -> None:
    """Checks that no stream has a gap in its versions, and that each row matches the run without a power cut."""
    versions = {name: stream.visible_from - 1 for name, stream in found.streams.items()}
    for row in found.rows:
        name, version, position = row[:3]
        if version != versions[name] + 1:
            raise Problem(f"{name} continues with version {version} after {versions[name]}")
        versions[name] = version
        # A row may be missing from `reference`, because that run continued and later deleted the row.
        if reference.get(position, row) != row:
            raise Problem(f"position {position} holds {row}, not {reference[position]}")
    for name, stream in found.streams.items():
        if not stream.tombstoned and stream.version != versions[name]:
            raise Problem(f"{name} has the state {stream}, but its last event is {versions[name]}")


def check_chains(found: Found) -> None:
    """Checks each stream's hash chain, from the first event to the head. Raises Problem."""
    chains = dict(found.bases)
    gone = {name for name, stream in found.streams.items() if stream.tombstoned}
    for row in found.rows:
        *fields, own, reading, chain = row
        if chain != link(chains.get(row[0], GENESIS), tuple(fields), bool(own), reading):
            raise Problem(f"the chain of {row[0]} breaks at position {row[2]}")
        chains[row[0]] = chain
    for name, head in found.heads.items():
        if name not in gone and head != chains.get(name, GENESIS):
            raise Problem(f"the head of {name} is not the chain value of its last event")


def _explain(found: Found, least: int, most: int, steps: list[int], model: Model) -> str:
    oldest, newest = model.states[least], model.states[min(most, len(model.states) - 1)]
    lines = [
        f"found a state of steps {steps}, acknowledged {least}, requested {most} of {len(model.states) - 1}",
        f"  positions: found {found.position}, acknowledged {oldest.position}, requested {newest.position}",
        f"  streams that differ: {sorted(oldest.streams ^ found.state.streams)}",
        f"  snapshots that differ: {sorted((s, v) for s, v, _ in oldest.snapshots ^ found.snapshots)}",
        f"  last removed positions that differ: {sorted(oldest.removed ^ found.removed)}",
        *differences(oldest.subscribed, found.subscribed),
    ]
    return "\n".join(lines)
