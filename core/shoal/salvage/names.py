"""Decides which name belongs to each stream id and type id in a store's event rows.

An event's hash covers both names, so the events themselves tell a true name from an altered one, and can recognise a
name that only a snapshot or the journal still has.
"""

# `Evidence` is a scratch database with all that is left of a damaged store. Its table `candidate` has each copy of an
# event row that was found, and `head` each copy of a stream's row. `named` gets the result, and allows only one name
# for an id and one id for a name. So with INSERT OR IGNORE, the first decision stays. A `kind` is "stream" or "type".

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby, islice
from typing import Final

from shoal.salvage.evidence import Candidate, Evidence
from shoal.storage.tables.hash_chain import GENESIS, link

_SAMPLES: Final = 6
_SPARE_NAMES: Final = 2_000
"""The most *spare* names to try. Such a name was found somewhere, but is not known to belong to any id."""
_TESTS: Final = 20_000_000
"""Limits the search among names without an id, which takes about a minute at this number."""


class Names:
    """Fills the table `named`, and looks names up in it."""

    def __init__(self, evidence: Evidence) -> None:
        self._evidence = evidence
        self._tests_left = _TESTS

    def name_of(self, kind: str, number: int | str) -> str | None:
        """Return the name of an id, or None if it is lost. A name is returned as it is."""
        # An event that was not found in the damaged file itself has the name of its type in place of an id.
        if isinstance(number, str):
            return number
        name: str | None = self._evidence.one(
            "SELECT name FROM named WHERE kind = ? AND id = ?", kind, number
        )
        return name

    def id_of(self, name: str) -> int | None:
        """Return the id of a stream, or None."""
        number: int | None = self._evidence.one(
            "SELECT id FROM named WHERE kind = 'stream' AND name = ?", name
        )
        return number

    def add_stream(self, name: str) -> int:
        """Return the id of a stream. A new stream gets an id that nothing in the damaged file refers to."""
        number = self.id_of(name)
        if number is None:
            lowest = self._evidence.one("SELECT min(id) FROM named WHERE kind = 'stream'")
            # Real ids are positive, so the new ones count down from far below zero.
            number = min(lowest or 0, -(2**40)) - 1
            self._settle("stream", number, name)
        return number

    def resolve(self) -> None:
        """Name every id whose name can be found."""
        # A row of `claim` says that a *witness*, such as a table's row, an index or a backup, gives a name to an id.
        # The id is 0 if the witness has only the name. A name is accepted at once if several witnesses agree on it and
        # none disagrees. The others are then tested against the hashes of events.
        execute = self._evidence.execute
        execute(
            "INSERT OR IGNORE INTO named SELECT kind, id, name FROM claim c WHERE id > 0 GROUP BY kind, id, name "
            "HAVING count(*) > 1 AND NOT EXISTS "
            "(SELECT 1 FROM claim o WHERE o.kind = c.kind AND o.id = c.id AND o.name != c.name)"
        )
        spare = {kind: self._spare(kind) for kind in ("stream", "type")}
        streams = (
            "SELECT DISTINCT stream FROM candidate "
            "WHERE stream NOT IN (SELECT id FROM named WHERE kind = 'stream')"
        )
        for (number,) in execute(streams).fetchall():
            self._test(self._evidence.candidates("stream = ? ORDER BY version", number), spare, "stream")
        types = (
            "SELECT DISTINCT type FROM candidate WHERE type NOT IN (SELECT id FROM named WHERE kind = 'type')"
        )
        for (number,) in execute(types).fetchall():
            self._test(self._evidence.candidates("type = ?", number), spare, "type")
        # No event could decide about the remaining ids, so one witness must do. The table's row goes first, because
        # that of a stream has been checked against its digest.
        for witness in ("row", "backup", "index"):
            execute(
                "INSERT OR IGNORE INTO named SELECT kind, id, name FROM claim WHERE witness = ? AND id > 0",
                (witness,),
            )
        # Give an id to each stream that is known only by its name. `groupby` skips repeated names.
        for name, _ in groupby(name for (name,) in execute("SELECT name FROM head ORDER BY name")):
            self.add_stream(name)

    def _spare(self, kind: str) -> list[str]:
        sql = (
            "SELECT DISTINCT name FROM claim c WHERE kind = ? AND NOT EXISTS "
            "(SELECT 1 FROM named n WHERE n.kind = c.kind AND n.name = c.name) LIMIT ?"
        )
        return [name for (name,) in self._evidence.execute(sql, (kind, _SPARE_NAMES))]

    def _options(self, kind: str, number: int | str, spare: Sequence[str]) -> list[str]:
        if (name := self.name_of(kind, number)) is not None:
            return [name]
        claimed = self._evidence.execute("SELECT name FROM claim WHERE kind = ? AND id = ?", (kind, number))
        return list(dict.fromkeys([*(name for (name,) in claimed), *(spare if self._tests_left > 0 else ())]))

    def _test(self, rows: Iterator[Candidate], spare: dict[str, list[str]], kind: str) -> None:
        """Try the possible names on a few rows of one stream or type, until a hash is right."""
        pairs = ((row, previous) for row in rows for previous in self._previous(row))
        tested = None
        for row, previous in islice(pairs, _SAMPLES):
            types = self._options("type", row.type, spare["type"])
            for name in self._options("stream", row.stream, spare["stream"]):
                self._tests_left -= len(types)
                tested = row if types else tested
                for type_name in types:
                    fields = row.hashed(name, type_name)
                    if link(previous, fields, bool(row.own_id), row.reading, row.occurred_us) == row.chain:
                        self._settle("stream", row.stream, name)
                        self._settle("type", row.type, type_name)
                        return
        # No name gave the right hash. The one in the index may be altered, since no digest protects it, unlike that in
        # a stream's row. So `resolve` must not fall back on it.
        if tested is not None and kind == "stream":
            self._evidence.execute(
                "DELETE FROM claim WHERE kind = 'stream' AND id = ? AND witness = 'index'", (tested.stream,)
            )

    def _previous(self, row: Candidate) -> list[bytes]:
        """Return the hashes that may precede `row` in its stream's hash chain."""
        sql = (
            "SELECT chain FROM candidate WHERE stream = ?1 AND version = ?2 "
            "UNION SELECT chain FROM deletion WHERE stream = ?1 AND version = ?2"
        )
        found = self._evidence.execute(sql, (row.stream, row.version - 1))
        return [GENESIS] if row.version == 0 else [chain for (chain,) in found]

    def _settle(self, kind: str, number: int | str, name: str) -> None:
        self._evidence.execute("INSERT OR IGNORE INTO named VALUES (?,?,?)", (kind, number, name))
