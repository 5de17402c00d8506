"""Finds the few streams that a retention policy has to examine, so that the others cost no query of their own."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import apsw

from shoal.model.delivery.selectors import compile_selector
from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.machine.commands import Definition
from shoal.model.machine.removed_positions import last_match
from shoal.model.time.timestamps import Span
from shoal.storage.extents import no_payloads, reads
from shoal.storage.filters import glob, happened_at, literal_start
from shoal.storage.tables.deletions_db import has_deletions, last_removed
from shoal.storage.tables.sizes_db import BLOCK
from shoal.storage.tables.time_index import CLOCK_US, SCAN_POSITIONS, candidate_ranges
from shoal.store.common.ports import NearLimit
from shoal.types import LOST_MARK, Query, QueryItem, RetentionPolicy, StreamInfo

PAGE_STREAMS: Final = 2_000
"""How many streams one query looks at. Appends wait for the writer thread meanwhile."""

_GOVERNED: Final = (
    f"s.name GLOB :glob AND (substr(s.name, 1, 1) = '{SYSTEM_PREFIX}') = :system AND NOT s.tombstoned"
)
_IS_LOST: Final = f"e.metadata_type IS '{LOST_MARK}'"
_MAY_BE_LARGE: Final = (
    f"(SELECT total(bytes) >= :bytes OR count(*) <= s.version / {BLOCK} - s.visible_from / {BLOCK} "  # noqa: S608 - a constant
    f"FROM stream_size WHERE stream = s.id AND block >= s.visible_from / {BLOCK})"
)
"""The blocks' sizes include removed events, and a block without a size is estimated, so this is only an upper bound."""


def _bindings(pattern: str) -> dict[str, object]:
    return {
        "glob": glob(pattern),
        "system": pattern.startswith(SYSTEM_PREFIX),
        "start": literal_start(pattern),
    }


@reads(no_payloads)
def near_limits(
    connection: apsw.Connection,
    policy: RetentionPolicy,
    horizon_us: int | None,
    names: Sequence[str] | None,
    after: str,
) -> tuple[list[NearLimit], str | None]:
    """Return a page of the streams that may exceed a limit, as `shoal.store.common.ports.Queries` describes."""
    bindings = _bindings(policy.pattern)
    bindings |= {"count": policy.max_count, "bytes": policy.max_bytes, "horizon": horizon_us, "after": after}
    if names is None:
        # The byte FF never occurs in UTF-8, so it ends the range of names that begin with `start`.
        later = "s.name >= max(:start, :after) AND s.name <> :after AND s.name < "
        sql = f"SELECT name FROM stream s WHERE {later} :start || x'ff' ORDER BY name LIMIT 1 OFFSET {PAGE_STREAMS}"  # noqa: S608
        through = connection.execute(sql, bindings).get
        chosen = later + (":start || x'ff'" if through is None else ":through || x'00'")
    else:
        page = [name for name in names if name > after][:PAGE_STREAMS]
        through = page[-1] if len(page) == PAGE_STREAMS else None
        chosen = "s.name IN (SELECT value FROM json_each(:names))"
        bindings["names"] = json.dumps(page)
    is_large = "0" if policy.max_bytes is None else _MAY_BE_LARGE
    is_old = "0"
    if horizon_us is not None:
        earliest_us = f"min({happened_at(connection)}, {CLOCK_US})"
        is_old = (
            f"ifnull((SELECT {_IS_LOST} OR {earliest_us} < :horizon FROM event e "  # noqa: S608 - constants
            "WHERE e.stream = s.id AND e.version = s.visible_from), 1)"
        )
    rows = connection.execute(
        f"SELECT s.name, s.visible_from, s.version, {is_large} AS is_large, {is_old} AS is_old FROM stream s "  # noqa: S608
        f"WHERE {chosen} AND s.version > s.visible_from AND {_GOVERNED} "
        "AND (s.version - s.visible_from >= :count OR is_large OR is_old) ORDER BY s.name",
        bindings | {"through": through},
    )
    return [NearLimit(*row) for row in rows], through


@reads(no_payloads)
def has_expired(
    connection: apsw.Connection, stream_id: str, version: int, is_expired: Callable[[int, int], bool]
) -> bool:
    """Return whether an event is lost, or `is_expired` holds for its time and the time of its arrival."""
    row = connection.execute(
        f"SELECT {_IS_LOST}, {happened_at(connection)}, {CLOCK_US} FROM event e "  # noqa: S608 - constants
        "WHERE e.stream = (SELECT id FROM stream WHERE name = ?) AND e.version = ?",
        (stream_id, version),
    ).fetchone()
    return row is None or bool(row[0]) or is_expired(row[1], row[2])


@reads(no_payloads)
def written_after(connection: apsw.Connection, position: int) -> list[str]:
    """Return the streams that have an event after `position`."""
    sql = "SELECT name FROM stream WHERE id IN (SELECT stream FROM event NOT INDEXED WHERE position > ?)"
    return [name for (name,) in connection.execute(sql, (position,))]


@reads(no_payloads)
def misdated_streams(
    connection: apsw.Connection, pattern: str, before_us: int, after: int
) -> tuple[list[StreamInfo], int | None]:
    """Return a page of the streams in which an expired event follows a newer one, and the position to continue after.

    Only blocks of the time index that may have expired events, and that do not precede all newer events, are read.
    """
    last = connection.execute("SELECT max(position) FROM event").get or 0
    if not after:
        newer = next(candidate_ranges(connection, Span(before_us), 1, last, backward=False), None)
        after = last if newer is None else newer.low - 1
    time_us, found, left = happened_at(connection), set[StreamInfo](), SCAN_POSITIONS
    sql = (
        "SELECT DISTINCT s.name, s.version FROM event e NOT INDEXED CROSS JOIN stream s ON s.id = e.stream "  # noqa: S608
        f"WHERE e.position BETWEEN :low AND :high AND {time_us} < :before AND {_GOVERNED} "
        "AND e.version > s.visible_from AND e.version < s.version AND (WITH later(version) AS (VALUES (e.version)) "
        f"SELECT {_IS_LOST} OR {time_us} >= :before FROM later, event e "
        "WHERE e.stream = s.id AND e.version = later.version - 1)"
    )
    expired = Span(until_us=before_us - 1)
    for low, end, _ in candidate_ranges(connection, expired, after + 1, last, backward=False):
        # Removals leave gaps, which do not count towards the page.
        begin = connection.execute("SELECT min(position) FROM event WHERE position >= ?", (low,)).get
        high = min(end, begin + left - 1)
        bindings = _bindings(pattern) | {"low": begin, "high": high, "before": before_us}
        found.update(StreamInfo(*row) for row in connection.execute(sql, bindings))
        if (left := left - max(0, high + 1 - begin)) <= 0:
            return [*found], high
    return [*found], None


@reads(no_payloads)
def has_cut(connection: apsw.Connection, definition: Definition) -> bool:
    """Return whether retention or scavenging has removed events that a subscription could have selected."""
    selector = compile_selector(definition)
    selection, stream_id = selector.selection, selector.stream_id
    groups = [(tag,) for tag in selection.tags] if selection.tags_match == "any" else [selection.tags]
    query = Query(tuple(QueryItem(selection.types, tags) for tags in groups or [()]))
    if not (has_deletions(connection) and last_match(query, partial(last_removed, connection))):
        return False
    sql = (
        "SELECT 1 FROM deletion d JOIN stream s ON s.id = d.stream WHERE d.life_from < s.visible_from AND "  # noqa: S608 - constants
        f"{_GOVERNED if stream_id is None else 's.name = :name AND NOT s.tombstoned'} LIMIT 1"
    )
    return bool(connection.execute(sql, _bindings(selection.stream_pattern or "*") | {"name": stream_id}).get)


@reads(no_payloads)
def cut_streams(connection: apsw.Connection, stream_pattern: str, after: int, count: int) -> list[str]:
    """Return up to `count` streams from which retention or scavenging may have removed events after a position."""
    if not has_deletions(connection) or last_removed(connection, "any", "") <= after:
        return []
    # Once the last removed event's id is forgotten, only the position of the next event limits its own.
    sql = (
        "SELECT s.name FROM deletion d JOIN stream s ON s.id = d.stream WHERE d.life_from < s.visible_from AND "  # noqa: S608 - a constant
        f"{_GOVERNED} AND :after < coalesce("
        "(SELECT position FROM event WHERE stream = s.id AND version = s.visible_from - 1), "
        "(SELECT position FROM deleted_id WHERE stream = s.id AND version = s.visible_from - 1), "
        "(SELECT position - 1 FROM event WHERE stream = s.id AND version = s.visible_from), :after + 1) LIMIT :count"
    )
    found = connection.execute(sql, _bindings(stream_pattern) | {"after": after, "count": count})
    return [name for (name,) in found]
