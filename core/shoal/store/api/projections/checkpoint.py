"""The row of a projection in the table `shoal_projections`, and the text by which it knows its selection."""

# The table is a released format. Drivers disagree about placeholders, so the statements have none.

from __future__ import annotations

import json
import re
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import asdict

from shoal.types import EventFilter, Query, QueryItem

CREATE_TABLE: Final = (
    "CREATE TABLE IF NOT EXISTS shoal_projections (name TEXT PRIMARY KEY, revision BIGINT NOT NULL, "
    "selection TEXT NOT NULL, history TEXT NOT NULL, position BIGINT NOT NULL, epoch_us BIGINT NOT NULL, "
    "events BIGINT NOT NULL, unfinished BIGINT NOT NULL)"
)
_PLACEHOLDER_SIGNS: Final = re.compile(r"%|:(?! )")
"""Some drivers act on these even within quotes. JSON's own colons are followed by a space."""


class Checkpoint(NamedTuple):
    """How far the tables have come. Before their first batch, the revision is 0."""

    revision: int = 0
    selection: str = "{}"
    history: str = ""
    position: int = 0
    epoch_us: int = 0
    """The timestamp of the event at `position`, or 0 if that event is not compared."""
    events: int = 0
    """How many events the tables include."""
    unfinished: int = 0
    """This is 1 during a batch. Others see that only if the program's code has committed a part of the batch."""

    def continues(self, earlier: Checkpoint) -> bool:
        """Return whether these can be the tables of `earlier`, with or without further batches."""
        build = (self.revision, self.selection, self.history)
        return (
            build == (earlier.revision, earlier.selection, earlier.history)
            and self.position >= earlier.position
        )


class _Selection(msgspec.Struct, frozen=True, omit_defaults=True):
    stream_pattern: str | None = None
    types: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    all_tags: bool = False
    query: tuple[tuple[tuple[str, ...], tuple[str, ...]], ...] = ()
    """The types and the tags of each item."""
    system: bool = False


def selection_text(selection: EventFilter) -> str:
    """Return the selection as JSON, in which neither the order nor repetitions of types and tags show."""
    items = () if selection.query is None else selection.query.items
    stored = _Selection(
        selection.stream_pattern,
        _ordered(selection.types),
        _ordered(selection.tags),
        selection.tags_match == "all" and len({*selection.tags}) > 1,
        tuple(sorted({(_ordered(item.types), _ordered(item.tags)) for item in items})),
        selection.system,
    )
    text = json.dumps({name: value for name, value in asdict(stored).items() if value})
    return _PLACEHOLDER_SIGNS.sub(lambda sign: f"\\u{ord(sign[0]):04x}", text)


def selection_in(text: str) -> EventFilter:
    """Return the selection for which `selection_text` has returned `text`."""
    stored = msgspec.json.decode(text, type=_Selection)
    query = Query(tuple(QueryItem(*item) for item in stored.query)) if stored.query else None
    tags_match: Final = "all" if stored.all_tags else "any"
    return EventFilter(stored.types, stored.tags, tags_match, stored.stream_pattern, query, stored.system)


def select(name: str) -> str:
    """Return the statement that reads a checkpoint."""
    return f"SELECT {', '.join(Checkpoint._fields)} FROM shoal_projections WHERE name = {_literal(name)}"  # noqa: S608 - quoted


def insert(name: str) -> str:
    """Return the statement that stores a projection's first checkpoint."""
    values = ", ".join(_literal(each) for each in (name, *Checkpoint()._asdict().values()))
    return f"INSERT INTO shoal_projections (name, {', '.join(Checkpoint._fields)}) VALUES ({values})"  # noqa: S608 - quoted


def update(name: str, values: dict[str, int | str], expected: dict[str, int | str]) -> str:
    """Return the statement that sets some fields, provided that others have the `expected` values."""
    condition = " AND ".join(_equations({"name": name, **expected}))
    return f"UPDATE shoal_projections SET {', '.join(_equations(values))} WHERE {condition}"  # noqa: S608 - quoted


def _ordered(texts: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(sorted({*texts}))


def _equations(fields: dict[str, int | str]) -> list[str]:
    return [f"{name} = {_literal(value)}" for name, value in fields.items()]


def _literal(value: int | str) -> str:
    return "'{}'".format(value.replace("'", "''")) if isinstance(value, str) else str(int(value))
