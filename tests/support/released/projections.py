"""A program with projections, which keep their tables and checkpoints in one SQLite file.

    python -m tests.support.released.projections URL FILE

It appends a round of events, brings the tables up to date, and prints JSON, using the release that this Python imports.
Recorded checkpoints hold the names and selections below, so never change one.
"""

from __future__ import annotations

import json
import sqlite3
import sys
from typing import Any

import shoal.sync
from shoal import ANY_VERSION, EventFilter, NewEvent, Query, QueryItem
from shoal.projections import Projection, sqlite
from shoal.types import Event

REVISION = 3
ROUND = (
    ("order:1", "placed", ["küche", "10%"]),
    ("order:2", "placed", ["küche"]),
    ("order:1", "paid", ["o'clock"]),
    ("stock", "counted", ["10%"]),
)
"""The stream, the type and the tags of each event. They have the characters that a checkpoint escapes."""
SELECTIONS = {
    "everything": EventFilter(),
    "pattern": EventFilter(stream_pattern="order:*"),
    "types": EventFilter(types=("placed", "counted")),
    "any_tag": EventFilter(tags=("o'clock", "10%")),
    "all_tags": EventFilter(tags=("küche", "10%"), tags_match="all"),
    "query": EventFilter(query=Query((QueryItem(("placed",), ("10%",)), QueryItem(("paid",))))),
    "system": EventFilter(types=("paid",), system=True),
    "nothing": EventFilter(types=("cancelled",)),
}
"""Together they use every field of a checkpoint's selection."""


def _project(store: Any, name: str, file: str, revision: int) -> dict[str, Any]:
    resets = []

    def reset(database: sqlite3.Connection) -> None:
        resets.append(name)
        database.execute("CREATE TABLE IF NOT EXISTS applied (projection TEXT, position INTEGER)")
        database.execute("DELETE FROM applied WHERE projection = ?", [name])

    def apply(database: sqlite3.Connection, event: Event) -> None:
        database.execute("INSERT INTO applied VALUES (?, ?)", [name, event.position])

    transaction = sqlite(file)
    store.project(
        Projection(
            name, SELECTIONS[name], transaction=transaction, reset=reset, apply=apply, revision=revision
        )
    )
    with transaction() as database:
        rows = database.execute("SELECT position FROM applied WHERE projection = ? ORDER BY rowid", [name])
        return {"was_reset": bool(resets), "positions": [position for (position,) in rows]}


def run(url: str, file: str, revision: int = REVISION) -> dict[str, Any]:
    """Appends a round. Returns whether each projection was reset, and the positions in its table. Blocks."""
    with shoal.sync.connect(url) as store:
        for stream_id, event_type, tags in ROUND:
            store.streams.append(stream_id, ANY_VERSION, [NewEvent(event_type, None, tags=tags)])
        return {name: _project(store, name, file, revision) for name in SELECTIONS}


if __name__ == "__main__":
    print(json.dumps(run(sys.argv[1], sys.argv[2])))  # noqa: T201 - the caller reads this output
