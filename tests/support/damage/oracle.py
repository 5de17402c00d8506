"""Works out which rows and log entries were hit, by comparing damaged files with the originals.

Nothing here uses `shoal.salvage`. SQLite itself says, through its table `dbstat`, which row lies on which page.
"""

from __future__ import annotations

import struct
import tempfile
from collections import defaultdict
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import apsw

from shoal.storage.journal.segment import HEADER_BYTES, RECORD_OVERHEAD, scan
from tests.support.damage.past import Image, Past
from tests.support.disk.power_cut import scratch_root

PAGE: Final = 4096
_WAL_HEADER, _FRAME_HEADER = 32, 24

Extent = tuple[int, int]


@dataclass
class State:
    """A database after one commit. `rows` has the rows of each table, each with the bytes of the file that it needs."""

    applied: int = 0
    rows: dict[str, list[tuple[Any, list[Extent]]]] = field(default_factory=lambda: defaultdict(list))
    blocks: dict[tuple[str, str], list[int]] = field(default_factory=lambda: defaultdict(list))


@dataclass
class StoreHits:
    """What damage did to one store.

    - `rows` has the rows that were hit, by table.
    - `applied_index` is the last log entry in the database, and `safe_index` the last that it reaches together with the
      undamaged part of the journal.
    - `positions`, `streams` and `types` are those of the hit events and names.
    - `trees` has the tables and indexes of which any page has changed.
    """

    rows: dict[str, list[Any]]
    applied_index: int
    safe_index: int
    positions: set[int]
    streams: set[str]
    types: set[str]
    trees: set[str]


@dataclass
class Hits:
    """What damage did to a directory.

    - `end_is_invisible` says that the journal lost its end in a way that leaves an intact, shorter journal.
    - `intact_entries` are those that the journal still has, and that were not hit.
    """

    stores: dict[str, StoreHits]
    catalog: StoreHits
    end_is_invisible: bool
    intact_entries: set[int]


class Oracle:
    """Knows where everything lies in the files of a past."""

    def __init__(self, past: Past) -> None:
        self._past = past
        self._states: dict[tuple[str, int], State] = {}
        names = [name for name in past.files if name.endswith(".seg")]
        self._segments = {name: scan(past.files[name], last=name == names[-1]) for name in names}

    def groups(self, name: str) -> list[list[int]]:
        """Return the blocks of a database, grouped by their tree and type."""
        return [[0], [1], *self._state(name, 0).blocks.values()] if name.endswith(".db") else []

    def hits(self, damaged: Image) -> Hits:
        entries = self._hit_entries(damaged)
        found = {
            Path(name).stem.rsplit("-", 1)[0]: self._hits_in(name, damaged, entries)
            for name in self._past.files
            if name.endswith(".db")
        }
        name, last = list(self._segments.items())[-1]
        original = self._past.files[name]
        # A wiped block leaves a trace, but an outdated one can end exactly where an earlier write did.
        ends = (record.offset for record in last.records if record.offset % PAGE)
        invisible = any(damaged[name] == original[:end].ljust(len(original), b"\0") for end in ends)
        catalog = found.pop("catalog")
        logged = {record.index for segment in self._segments.values() for record in segment.records}
        return Hits(found, catalog, invisible, logged - set(entries))

    def _hit_entries(self, damaged: Image) -> list[int]:
        hit = []
        for name, segment in self._segments.items():

            def changed(start: int, end: int, name: str = name) -> bool:
                return damaged[name][start:end] != self._past.files[name][start:end]

            # Only the header and the first record have the salt, without which no record can be checked.
            unsalted = changed(0, HEADER_BYTES) and changed(HEADER_BYTES, HEADER_BYTES + RECORD_OVERHEAD)
            hit += [each.index for each in segment.records if unsalted or changed(each.offset, each.end)]
        return hit

    def _hits_in(self, name: str, damaged: Image, entries: list[int]) -> StoreHits:
        original, log = self._past.files[name], self._past.files.get(name + "-wal", b"")
        commits = [end for end in _commits(log) if damaged[name + "-wal"][:end] == log[:end]]
        state, usable = self._state(name, 0), max(commits, default=0)
        # If a checkpoint has copied the whole log, a part of that log is older than the file.
        if usable == max(_commits(log), default=0) or state.applied < self._state(name, len(log)).applied:
            state = self._state(name, usable)
        now = damaged[name]
        # A table's root keeps its first rows as garbage. A copy of it has destroyed the leaf that it lands on, even
        # where the bytes agree.
        inner = {original[at * PAGE : (at + 1) * PAGE] for at in state.blocks.get(("event", "internal"), ())}
        leaves = state.blocks.get(("event", "leaf"), ())
        replaced = {at for at in leaves if now[at * PAGE : (at + 1) * PAGE] in inner}

        def is_hit(start: int, end: int) -> bool:
            return now[start:end] != original[start:end] or start // PAGE in replaced

        rows = {
            table: [row for row, extents in rows if any(is_hit(*extent) for extent in extents)]
            for table, rows in state.rows.items()
        }
        rows = {table: hit for table, hit in rows.items() if hit}
        safe = min((index - 1 for index in entries if index > state.applied), default=self._past.last_index)
        positions = {row[0] for row in rows.get("event", ())}
        streams, types = ({row[1] for row in rows.get(table, ())} for table in ("stream", "type"))
        trees = {
            tree
            for (tree, _), blocks in state.blocks.items()
            if any(now[at * PAGE : (at + 1) * PAGE] != original[at * PAGE : (at + 1) * PAGE] for at in blocks)
        }
        return StoreHits(rows, state.applied, safe, positions, streams, types, trees)

    def _state(self, name: str, log_bytes: int) -> State:
        if (name, log_bytes) not in self._states:
            log = self._past.files.get(name + "-wal", b"")[:log_bytes]
            self._states[name, log_bytes] = state_of(self._past.files[name], log)
        return self._states[name, log_bytes]


def _frames(log: bytes) -> list[tuple[int, int, int]]:
    """Return the page number, the commit mark and the end of each frame since the log was last reset."""
    starts = range(_WAL_HEADER, len(log) - PAGE, _FRAME_HEADER + PAGE)
    current = [at for at in starts if log[at + 8 : at + 16] == log[16:24]]
    return [(*struct.unpack_from(">II", log, at), at + _FRAME_HEADER + PAGE) for at in current]


def _commits(log: bytes) -> list[int]:
    return [end for _, is_commit, end in _frames(log) if is_commit]


def state_of(database: bytes, log: bytes) -> State:
    """Ask SQLite about an intact database. A page that is in `log` needs no bytes of the file."""
    state, logged = State(), {page for page, _, _ in _frames(log)}
    with tempfile.TemporaryDirectory(dir=scratch_root()) as scratch:
        Path(scratch, "db").write_bytes(database)
        Path(scratch, "db-wal").write_bytes(log)
        with closing(apsw.Connection(f"{scratch}/db")) as db:
            tables = dict(
                db.execute("SELECT name, sql LIKE '%WITHOUT ROWID' FROM sqlite_schema WHERE type='table'")
            )
            # A cell is known by its page's path and its number, and the paths sort in the order of the keys.
            cells: dict[str, dict[str, list[Extent]]] = defaultdict(lambda: defaultdict(list))
            for name, path, page, kind, count in db.execute(
                "SELECT name, path, pageno, pagetype, ncell FROM dbstat"
            ).fetchall():
                state.blocks[name, kind].append(page - 1)
                start = (page - 1) * PAGE
                if kind == "overflow":
                    cells[name][path.split("+")[0] + "~"] += [] if page in logged else [(start, start + PAGE)]
                elif name in tables and (kind == "leaf" or tables[name]):
                    for cell in range(count):
                        needed = [] if page in logged else _extents(database, start, cell, kind)
                        cells[name][f"{path}{cell:03x}~"] += needed
            for name in tables:
                rows = db.execute(f"SELECT * FROM {name} NOT INDEXED").fetchall()
                extents = [cells[name][path] for path in sorted(cells[name])]
                state.rows[name] = list(zip(rows, extents, strict=True))
    state.applied = next((row[1] for row, _ in state.rows["meta"] if row[0] == "applied_index"), 0)
    return state


def _extents(database: bytes, start: int, cell: int, kind: str) -> list[Extent]:
    """Return the bytes of a cell, up to the next one. On an inner page, the header and pointers count too."""
    pointers_at = start + (8 if kind == "leaf" else 12)
    pointers = struct.unpack_from(
        f">{int.from_bytes(database[start + 3 : start + 5])}H", database, pointers_at
    )
    end = min((each for each in pointers if each > pointers[cell]), default=PAGE)
    own = (start + pointers[cell], start + end)
    return [own] if kind == "leaf" else [own, (start, pointers_at + 2 * len(pointers))]
