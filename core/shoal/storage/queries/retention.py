"""Finds the few streams that a retention policy has to examine, so that the others cost no query of their own.

The searches may name a stream that turns out to be within its limits, but never miss one that is not.

In the SQL, `s` is a stream and `e` is an event. A stream's readable versions are `s.visible_from` to `s.version`.
Retention always keeps the last event, so a stream with only one is never found.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import apsw

from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.time.timestamps import Span
from shoal.storage.extents import no_payloads, reads
from shoal.storage.filters import glob, happened_at, literal_start
from shoal.storage.tables.sizes_db import BLOCK
from shoal.storage.tables.time_index import CLOCK_US, SCAN_POSITIONS, candidate_ranges
from shoal.store.common.ports import NearLimit
from shoal.types import LOST_MARK, RetentionPolicy, StreamInfo

PAGE_STREAMS: Final = 2_000
"""How many streams one query looks at. It runs on the writer's thread, so appends wait meanwhile."""

MATCHES_PATTERN: Final = (
    f"s.name GLOB :glob AND (substr(s.name, 1, 1) = '{SYSTEM_PREFIX}') = :system AND NOT s.tombstoned"
)
"""A condition on `s`, which needs `pattern_bindings`."""
_IS_LOST: Final = f"e.metadata_type IS '{LOST_MARK}'"
# `stream_size` has the total bytes of each *block* of `BLOCK` consecutive versions of a stream. Blocks written before
# feature level 2 have no row, so a stream with fewer rows than blocks may have any size.
_MAY_BE_LARGE: Final = (
    f"(SELECT total(bytes) >= :bytes OR count(*) <= s.version / {BLOCK} - s.visible_from / {BLOCK} "  # noqa: S608 - a constant
    f"FROM stream_size WHERE stream = s.id AND block >= s.visible_from / {BLOCK})"
)
"""Holds if the sizes of the stream's blocks reach `:bytes`, or one is missing. They still include removed events."""


class _Page(NamedTuple):
    """Up to about `PAGE_STREAMS` streams, as a condition on `s` with its bindings."""

    condition: str
    bindings: dict[str, object]
    last: str | None
    """The id of the page's last stream, or None if no page follows."""


def pattern_bindings(pattern: str) -> dict[str, object]:
    """Return the parameters of `MATCHES_PATTERN`."""
    return {"glob": glob(pattern), "system": pattern.startswith(SYSTEM_PREFIX)}


@reads(no_payloads)
def near_limits(
    connection: apsw.Connection,
    policy: RetentionPolicy,
    horizon_us: int | None,
    names: Sequence[str] | None,
    after: str,
) -> tuple[list[NearLimit], str | None]:
    """Return the next streams that may have too many events or bytes, or a first event before `horizon_us`.

    Only the sorted `names` are searched, if they are given. Also returns the id to continue after, or None.
    """
    page = _page_of_all(connection, policy.pattern, after) if names is None else _page_of_names(names, after)
    is_large = "0" if policy.max_bytes is None else _MAY_BE_LARGE
    is_old = "0" if horizon_us is None else _may_be_old(connection)
    sql = f"""
        SELECT s.name, s.visible_from, s.version, {is_large} AS is_large, {is_old} AS is_old
        FROM stream s
        WHERE {page.condition} AND s.version > s.visible_from AND {MATCHES_PATTERN}
            AND (s.version - s.visible_from >= :count OR is_large OR is_old)
        ORDER BY s.name
    """  # noqa: S608 - constants
    limits = {"count": policy.max_count, "bytes": policy.max_bytes, "horizon": horizon_us}
    rows = connection.execute(sql, pattern_bindings(policy.pattern) | page.bindings | limits)
    return [NearLimit(*row) for row in rows], page.last


def _page_of_all(connection: apsw.Connection, pattern: str, after: str) -> _Page:
    """Return the next streams whose ids begin as the pattern does. They are one range of the index of ids."""
    bindings: dict[str, object] = {"start": literal_start(pattern), "after": after}
    later = "s.name >= max(:start, :after) AND s.name <> :after"
    # The byte FF never occurs in UTF-8, so it ends the range of ids that begin with `start`.
    remaining = f"{later} AND s.name < :start || x'ff'"
    sql = f"SELECT name FROM stream s WHERE {remaining} ORDER BY name LIMIT 1 OFFSET {PAGE_STREAMS}"  # noqa: S608 - constants
    last = connection.execute(sql, bindings).get
    if last is None:
        return _Page(remaining, bindings, None)
    return _Page(f"{later} AND s.name <= :last", bindings | {"last": last}, last)


def _page_of_names(names: Sequence[str], after: str) -> _Page:
    page = [name for name in names if name > after][:PAGE_STREAMS]
    last = page[-1] if len(page) == PAGE_STREAMS else None
    return _Page("s.name IN (SELECT value FROM json_each(:names))", {"names": json.dumps(page)}, last)


def _may_be_old(connection: apsw.Connection) -> str:
    """Return the condition that the first event of `s` happened or arrived before `:horizon`, or has no known time."""
    # The arrival counts too, because retention may go by it if the sender dated the event later (see `capped_us`).
    return f"""
        ifnull((
            SELECT {_IS_LOST} OR min({happened_at(connection)}, {CLOCK_US}) < :horizon
            FROM event e WHERE e.stream = s.id AND e.version = s.visible_from
        ), 1)
    """  # noqa: S608 - constants


@reads(no_payloads)
def has_expired(
    connection: apsw.Connection, stream_id: str, version: int, is_expired: Callable[[int, int], bool]
) -> bool:
    """Return whether an event is lost, or `is_expired` holds for its time and the time of its arrival."""
    # A lost or missing event has no known time. It counts as expired, so that the search does not rule its stream out.
    row = connection.execute(
        f"SELECT {_IS_LOST}, {happened_at(connection)}, {CLOCK_US} FROM event e "  # noqa: S608 - constants
        "WHERE e.stream = (SELECT id FROM stream WHERE name = ?) AND e.version = ?",
        (stream_id, version),
    ).fetchone()
    if row is None:
        return True
    is_lost, happened_us, arrived_us = row
    return bool(is_lost) or is_expired(happened_us, arrived_us)


@reads(no_payloads)
def written_after(connection: apsw.Connection, position: int) -> list[str]:
    """Return the streams that have an event after `position`."""
    # NOT INDEXED makes SQLite read just this range of positions, instead of scanning an index of all events.
    sql = "SELECT name FROM stream WHERE id IN (SELECT stream FROM event NOT INDEXED WHERE position > ?)"
    return [name for (name,) in connection.execute(sql, (position,))]


@reads(no_payloads)
def misdated_streams(
    connection: apsw.Connection, pattern: str, before_us: int, after: int
) -> tuple[list[StreamInfo], int | None]:
    """Return a page of the streams in which an expired event follows a newer one, and the position to continue after.

    Retention removes only the beginning of a stream, so the newer event holds the expired one back. `near_limits`
    cannot see that. This skips the blocks in which the time index shows no event before `before_us`.
    """
    # The time index has the earliest and latest time of each block of consecutive positions, across all streams.
    # `candidate_ranges` yields the runs of blocks that may have an event within a span. `after` is 0 on the first page.
    last = connection.execute("SELECT max(position) FROM event").get or 0
    if not after:
        # No event can follow a newer one before the first block that has any newer event.
        newer = next(candidate_ranges(connection, Span(before_us), 1, last, backward=False), None)
        after = last if newer is None else newer.low - 1
    sql = _misdated_sql(happened_at(connection))
    found: set[StreamInfo] = set()
    positions_left = SCAN_POSITIONS
    for blocks in candidate_ranges(connection, Span(until_us=before_us - 1), after + 1, last, backward=False):
        # Removals leave gaps, which do not count towards the page.
        low = connection.execute("SELECT min(position) FROM event WHERE position >= ?", (blocks.low,)).get
        high = min(blocks.high, low + positions_left - 1)
        bindings = pattern_bindings(pattern) | {"low": low, "high": high, "before": before_us}
        found.update(StreamInfo(*row) for row in connection.execute(sql, bindings))
        positions_left -= max(0, high + 1 - low)
        if positions_left <= 0:
            return [*found], high
    return [*found], None


def _misdated_sql(time_us: str) -> str:
    """Return a query for the streams that have an expired event whose predecessor is lost or not expired."""
    # NOT INDEXED and CROSS JOIN make SQLite start from the range of positions, so that the page limits the work.
    # `time_us` always refers to `e`, so the predecessor is called `e` too, and `later` carries the outer version in.
    return f"""
        SELECT DISTINCT s.name, s.version
        FROM event e NOT INDEXED CROSS JOIN stream s ON s.id = e.stream
        WHERE e.position BETWEEN :low AND :high AND {time_us} < :before AND {MATCHES_PATTERN}
            AND e.version > s.visible_from AND e.version < s.version
            AND (
                WITH later(version) AS (VALUES (e.version))
                SELECT {_IS_LOST} OR {time_us} >= :before
                FROM later, event e WHERE e.stream = s.id AND e.version = later.version - 1
            )
    """  # noqa: S608 - constants
