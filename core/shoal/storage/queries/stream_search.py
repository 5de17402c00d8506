"""Finds streams by their ids."""

from __future__ import annotations

import json
import re

import apsw

from shoal.model.rows import STREAM_ID
from shoal.storage.extents import no_payloads, reads
from shoal.storage.filters import VISIBLE, glob, glob_literal, scalar, visible_arguments
from shoal.store.common.ports import ScanView, StreamSearch


@reads(no_payloads)
def stream_ids(connection: apsw.Connection, view: ScanView, search: StreamSearch, count: int) -> list[str]:
    """Return the ids of the first `count` readable streams that match `search`, in ascending order."""
    arguments = visible_arguments(view) | {
        # SQLite cannot use an index for a GLOB pattern that is a bound parameter. So also restrict the names to the
        # range from `start` to `start` + 0xFF. That byte never occurs in UTF-8.
        "start": max(
            search.stream_id or "", search.prefix or "", re.split(r"[*?]", search.pattern or "")[0], key=len
        ),
        "stream": search.stream_id,
        "prefix": glob_literal(search.prefix or "") + "*",
        "pattern": glob(search.pattern or "*"),
        "words": json.dumps([*map(_containing, search.words or ())]),
        "or_ids": json.dumps(search.or_ids),
        "or_patterns": json.dumps([*map(glob, search.or_patterns)]),
        # The empty pattern matches no stream id.
        "excluded": "" if search.exclude_prefix is None else glob_literal(search.exclude_prefix) + "*",
        "after": search.after or "",
        "tail": json.dumps([*{row[STREAM_ID] for row in view.tail}]),
        "count": count,
        "changed_after": search.changed_after,
    }
    matches = (
        "name >= max(:start, :after) AND name <= ifnull(:stream, :start || x'ff') AND name <> :after "
        "AND name = ifnull(:stream, name) AND name GLOB :prefix AND name GLOB :pattern "
        "AND name NOT GLOB :excluded"
    )
    # A name must also contain all `words`, be in `or_ids`, or match one of `or_patterns`. With empty `words` every name
    # passes, so no condition is needed. With None, only the other two ways count.
    if search.words is None or search.words:
        # The words and patterns are materialised as tables, so that their JSON is not parsed again for each stream.
        # Their conditions are added only if needed, because with ids alone SQLite can use its index instead of a scan.
        ways = ["name IN (SELECT value FROM json_each(:or_ids))"]
        if search.words:
            ways.append("NOT EXISTS (SELECT 1 FROM word WHERE name NOT GLOB word.value)")
        if search.or_patterns:
            ways.append("EXISTS (SELECT 1 FROM pattern WHERE name GLOB pattern.value)")
        matches += f" AND ({' OR '.join(ways)})"
    changed = (
        ""
        if search.changed_after is None
        else "AND s.id IN (SELECT stream FROM event WHERE position > :changed_after)"
    )
    # `VISIBLE` tests an event `e`, but needs only its version. A stream is readable if its last event is, so a row with
    # the stream's version stands in for that event.
    sql = f"""
        WITH word AS MATERIALIZED (SELECT value FROM json_each(:words)),
            pattern AS MATERIALIZED (SELECT value FROM json_each(:or_patterns))
        SELECT json_group_array(name) FROM (
            SELECT name FROM (
                SELECT name FROM stream s WHERE {matches} {changed}
                AND EXISTS (SELECT 1 FROM (SELECT s.version) e WHERE {VISIBLE}) ORDER BY name LIMIT :count
            ) UNION SELECT name FROM (SELECT value AS name FROM json_each(:tail)) WHERE {matches}
        )
    """  # noqa: S608 - constants
    return sorted(json.loads(scalar(connection, sql, **arguments)))[:count]


def _containing(word: str) -> str:
    # SQLite's lower() knows only ASCII, so the pattern lists both cases of each letter.
    cases = ({each for each in (c, c.lower(), c.upper()) if len(each) == 1} for c in word)
    return (
        "*" + "".join(f"[{''.join(each)}]" if len(each) > 1 else glob_literal(*each) for each in cases) + "*"
    )
