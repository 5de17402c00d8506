"""Groups a table's rows by stream in a temporary file, so that memory grows with neither rows nor streams."""

from __future__ import annotations

import pickle
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import groupby
from operator import itemgetter

from shoal.system.scratch import scratch_error
from shoal_host.event_files.repeated_hour import TimedRow


def by_stream(rows: Iterable[TimedRow]) -> Iterator[tuple[str, Iterator[TimedRow]]]:
    """Read all `rows`, and then yield each stream's id with its rows in their order. Raises OSError."""
    try:
        with closing(sqlite3.connect("")) as db:
            db.execute("CREATE TABLE rows (stream TEXT, row BLOB)")
            db.executemany(
                "INSERT INTO rows VALUES (?, ?)", ((row.stream, pickle.dumps(row)) for row in rows)
            )
            db.execute("CREATE INDEX streams ON rows (stream)")
            ordered = db.execute("SELECT stream, row FROM rows ORDER BY stream, rowid")
            for stream_id, group in groupby(ordered, itemgetter(0)):
                yield stream_id, (pickle.loads(row) for _, row in group)  # noqa: S301 - written just above
    except sqlite3.OperationalError as error:
        raise scratch_error(error) from error
