"""Checks that find damage before it can change the outcome of a command."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

import apsw

from shoal.errors import DatabaseCorrupt
from shoal.storage.engine.damage import Damage, is_corrupt
from shoal.storage.tables.hash_chain import stream_digest

CHECKED_NAMES: Final = 20_000
"""The most streams, types or tags whose index of names is compared with its table at each start."""
CHECKED_IDS: Final = 2_000
"""How many of the newest events are looked up in the index of ids at each start. Each may cost a read of the disk."""
_FINDINGS: Final = 10_000
_RAISES: Final = re.compile(
    r"btreeInitPage\(\) returns error|unable to get the page|failed to get page|overflow list length is"
    r"|Failed to read ptrmap|database disk image is malformed|disk I/O error"
)
"""The findings of SQLite's checks that make every statement fail that meets the page."""
_FOLLOWS: Final = re.compile(r"never used|wrong # of entries|Child page depth differs")
"""The findings that an unreadable page causes elsewhere. Without such a page, they mean that rows are missing."""


class Misleading(DatabaseCorrupt):
    """The file contradicts itself, so lookups may give wrong results without an error."""


def check_file(connection: apsw.Connection, store: str, *, every_page: bool) -> Damage | None:
    """Return the worst damage that SQLite finds in the names of a store and, with `every_page`, in its whole file."""
    # `store` is empty for the catalogue. `quick_check` reads every page, but only `integrity_check` compares indexes
    # with their tables. That is slower, so it is used only for the small tables of names.
    checks = [f"PRAGMA quick_check({_FINDINGS})"] if every_page else []
    if store:
        checks += [
            f"PRAGMA integrity_check({table})"
            for table in ("stream", "type", "tag")
            if _has_few_rows(connection, table)
        ]
        if _lacks_recent_ids(connection):
            return Damage(store, "misleading", "recent events are missing from the index of ids")
    lines = [line for check in checks for line in _findings(connection, check)]
    if not lines:
        return None
    raising = next(filter(_RAISES.search, lines), None)
    others = (line for line in lines if not (_RAISES.search(line) or _FOLLOWS.search(line)))
    # A store is merely `unreadable` if unreadable pages explain every finding. Anything else could give wrong results.
    # Damage to the catalogue always counts as `misleading`.
    if (other := next(others, None)) is not None or raising is None or not store:
        return Damage(store, "misleading", other or lines[0])
    return Damage(store, "unreadable", raising)


def _lacks_recent_ids(connection: apsw.Connection) -> bool:
    """Whether a stale page of the index hides one of the newest events, so that a retry would store it twice."""
    unfound = (
        "SELECT position FROM (SELECT position, event_id, stream FROM event ORDER BY position DESC LIMIT ?) e "
        "WHERE NOT EXISTS (SELECT 1 FROM event i INDEXED BY event_by_id "
        "WHERE i.event_id = e.event_id AND i.stream = e.stream)"
    )
    # If the index has such an event under another id, the row was altered instead, and a retry still finds it. The `+`
    # keeps SQLite from using the position for a lookup, so that it scans the index.
    indexed = "SELECT position FROM event INDEXED BY event_by_id WHERE +position >= ?"
    try:
        # Each row is a tuple of one position, so the lowest also serves as the bindings of the second query.
        missing = set(connection.execute(unfound, (CHECKED_IDS,)))
        return bool(missing) and not missing <= set(connection.execute(indexed, min(missing)))
    except apsw.Error as error:
        if not is_corrupt(error):
            raise
        return False  # a retry that meets an unreadable page fails too, and reports it


def _has_few_rows(connection: apsw.Connection, table: str) -> bool:
    try:
        return (connection.execute(f"SELECT max(id) FROM {table}").get or 0) <= CHECKED_NAMES  # noqa: S608
    except apsw.CorruptError:
        return True  # so that the check reports the damage


def _findings(connection: apsw.Connection, check: str) -> Iterator[str]:
    try:
        for (text,) in connection.execute(check):
            yield from (line for line in text.splitlines() if line != "ok" and not line.startswith("***"))
    except apsw.Error as error:
        if not is_corrupt(error):
            raise
        yield str(error)


def check_ends(connection: apsw.Connection) -> None:
    """Read the last pages of the events and of their ids, which appends write to. Raises what SQLite raises."""
    connection.execute(
        "SELECT (SELECT max(position) FROM event), (SELECT max(event_id) FROM event)"
    ).fetchall()


def check_head(connection: apsw.Connection, stream_id: str, *, for_append: bool = False) -> None:
    """Raise Misleading if a stream's head, which is its row in the table `stream`, was altered.

    `for_append` also reads the place in the index where the stream's next event belongs. That finds a head that is
    older than the events, and a damaged page that the append could not be written to.
    """
    later = (
        "EXISTS (SELECT 1 FROM event e WHERE e.stream = s.id AND e.version > s.version)"
        if for_append
        else "0"
    )
    found = connection.execute(
        f"SELECT version, visible_from, tombstoned, chain, digest, {later} FROM stream s WHERE name = ?",  # noqa: S608
        (stream_id,),
    ).fetchone()
    # `found[5]` says that an event is newer than the head. `found[4]` is the digest of the name and the columns before.
    if found is not None and (found[5] or stream_digest(stream_id, *found[:4]) != found[4]):
        raise Misleading("the head of a stream is not what was stored")
