"""The row of a projection in the table `shoal_projections`."""

# The table is a released format, and a worker may lack the right to alter it. So later facts are further fields of the
# JSON in the column `selection`. Release 0.9 ignores them when it rebuilds, and otherwise takes them for another
# selection, and writes nothing. Drivers disagree about placeholders, so the statements have none.

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import asdict

from shoal.base.wildcard import compile_wildcard
from shoal.model.reads.selection import Selection
from shoal.types import Event

CREATE_TABLE: Final = (
    "CREATE TABLE IF NOT EXISTS shoal_projections (name TEXT PRIMARY KEY, revision BIGINT NOT NULL, "
    "selection TEXT NOT NULL, history TEXT NOT NULL, position BIGINT NOT NULL, epoch_us BIGINT NOT NULL, "
    "events BIGINT NOT NULL, unfinished BIGINT NOT NULL)"
)
_COLUMNS: Final = ("revision", "selection", "history", "position", "epoch_us", "events", "unfinished")
_PLACEHOLDER_SIGNS: Final = re.compile(r"%|:(?! )")
"""Some drivers act on these even within quotes. JSON's own colons are followed by a space."""

Columns = dict[str, int | str]


class _Further(msgspec.Struct, frozen=True):
    """The fields of a `Checkpoint` that share the column `selection`."""

    may_forget: tuple[str, ...] = ()
    forgettable: int = 0
    replaces: str = ""


class Checkpoint(NamedTuple):
    """How far the tables have come. Before their first batch, the revision is 0."""

    revision: int = 0
    selection: Selection = Selection()
    history: str = ""
    position: int = 0
    epoch_us: int = 0
    """The timestamp of the event at `position`, or 0 if that event is not compared."""
    events: int = 0
    """How many events the tables include."""
    unfinished: int = 0
    """This is 1 during a batch. Others see that only if the program's code has committed a part of the batch."""
    may_forget: tuple[str, ...] = ()
    forgettable: int = 0
    """How many of the `events` belong to the streams of `may_forget`."""
    replaces: str = ""
    """The projection whose position these tables have yet to reach, where its events are checked again."""
    stored_text: str = "{}"
    """The column `selection` as it was read. It differs from `text` if a later release has added fields."""

    def continues(self, earlier: Checkpoint) -> bool:
        """Return whether these can be the tables of `earlier`, with or without further batches."""
        build = (self.revision, self.selection, self.may_forget, self.history)
        return (
            build == (earlier.revision, earlier.selection, earlier.may_forget, earlier.history)
            and self.position >= earlier.position
        )

    def counting(self, events: Sequence[Event]) -> Checkpoint:
        """Return the checkpoint with these events in its counts."""
        patterns = [*map(compile_wildcard, self.may_forget)]
        forgettable = (
            sum(any(each(event.stream_id) for each in patterns) for event in events) if patterns else 0
        )
        return self._replace(events=self.events + len(events), forgettable=self.forgettable + forgettable)

    @property
    def text(self) -> str:
        """The value for the column `selection`."""
        fields = asdict(self.selection) | asdict(_Further(self.may_forget, self.forgettable, self.replaces))
        text = json.dumps({name: value for name, value in fields.items() if value})
        return _PLACEHOLDER_SIGNS.sub(lambda sign: f"\\u{ord(sign[0]):04x}", text)

    def columns(self) -> Columns:
        """Return the values to write."""
        return self.as_read() | {"selection": self.text}

    def as_read(self) -> Columns:
        """Return the values that the row still has if nobody has changed it."""
        return {name: self.stored_text if name == "selection" else getattr(self, name) for name in _COLUMNS}


def checkpoint_in(row: Mapping[str, Any] | Sequence[Any]) -> tuple[str, Checkpoint]:
    """Return the name and the checkpoint in a row that `select` has found."""
    found = row.items() if isinstance(row, Mapping) else zip(("name", *_COLUMNS), row, strict=True)
    # psycopg returns text as bytes if the database has the encoding SQL_ASCII.
    columns: dict[str, Any] = {
        column: value.decode() if isinstance(value, bytes) else value for column, value in found
    }
    name = columns.pop("name")
    text = columns.pop("selection")
    further = asdict(msgspec.json.decode(text, type=_Further))
    return name, Checkpoint(
        selection=msgspec.json.decode(text, type=Selection), stored_text=text, **columns, **further
    )


def select(name: str | None) -> str:
    """Return the statement that reads one checkpoint, or all."""
    condition = "" if name is None else f" WHERE name = {_literal(name)}"
    return f"SELECT name, {', '.join(_COLUMNS)} FROM shoal_projections{condition}"  # noqa: S608 - quoted


def insert(name: str) -> str:
    """Return the statement that stores a projection's first checkpoint."""
    values = ", ".join(_literal(each) for each in (name, *Checkpoint().columns().values()))
    return f"INSERT INTO shoal_projections (name, {', '.join(_COLUMNS)}) VALUES ({values})"  # noqa: S608 - quoted


def update(name: str, values: Columns, expected: Columns) -> str:
    """Return the statement that sets some columns, provided that others have the `expected` values."""
    condition = " AND ".join(_equations({"name": name, **expected}))
    return f"UPDATE shoal_projections SET {', '.join(_equations(values))} WHERE {condition}"  # noqa: S608 - quoted


def _equations(columns: Columns) -> list[str]:
    return [f"{name} = {_literal(value)}" for name, value in columns.items()]


def _literal(value: int | str) -> str:
    return "'{}'".format(value.replace("'", "''")) if isinstance(value, str) else str(int(value))
