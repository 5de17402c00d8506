"""Finds the few streams that a retention policy has to examine, so that the others cost no query of their own.

The searches may name a stream that turns out to be within its limits, but never miss one that is not.

They go by the streams' row ids, called *numbers* here. Streams are numbered as they are created, so that neighbours
share the pages of every table. In the order of random names, each stream would cost several pages of its own.

In the SQL, `s` is a stream and `e` is an event. A stream's readable versions are `s.visible_from` to `s.version`.
Retention always keeps the last event, so a stream with only one is never found.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final

import apsw

from shoal.model.encoding.names import SYSTEM_PREFIX
from shoal.model.time.timestamps import Span
from shoal.storage.extents import no_payloads, reads
from shoal.storage.filters import glob, happened_at, literal_start
from shoal.storage.tables.sizes_db import BLOCK, Sizes
from shoal.storage.tables.time_index import CLOCK_US, SCAN_POSITIONS, PositionRange, candidate_ranges
from shoal.store.common.ports import NearLimit
from shoal.types import LOST_MARK, RetentionPolicy, StreamInfo

PAGE_STREAMS: Final = 2_000
"""How many streams one query looks at. It runs on the writer's thread, so appends wait meanwhile."""
PAGE_NEAR: Final = 250
"""A page ends early at this many results, because each of them costs further queries."""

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


def pattern_bindings(pattern: str) -> dict[str, object]:
    """Return the parameters of `MATCHES_PATTERN`."""
    return {"glob": glob(pattern), "system": pattern.startswith(SYSTEM_PREFIX)}


@reads(no_payloads)
def few_streams(connection: apsw.Connection, pattern: str, most: int) -> list[int] | None:
    """Return the sorted numbers of the streams that begin as the pattern does, or None if they exceed `most`."""
    # The byte FF never occurs in UTF-8, so it ends the range of ids. Only the index of ids is read.
    sql = "SELECT json_group_array(id) FROM (SELECT id FROM stream WHERE name >= ?1 AND name < ?1 || x'ff' LIMIT ?2)"
    numbers = json.loads(connection.execute(sql, (literal_start(pattern), most + 1)).get)
    return sorted(numbers) if len(numbers) <= most else None


@reads(no_payloads)
def changed_streams(connection: apsw.Connection, position: int, stream_ids: Sequence[str]) -> list[int]:
    """Return the numbers of the streams that have an event after `position`, and of those in `stream_ids`."""
    # NOT INDEXED makes SQLite read just this range of positions, instead of scanning an index of all events.
    sql = (
        "SELECT stream FROM event NOT INDEXED WHERE position > ? "
        "UNION SELECT id FROM stream WHERE name IN (SELECT value FROM json_each(?))"
    )
    return [number for (number,) in connection.execute(sql, (position, json.dumps(stream_ids)))]


@reads(no_payloads)
def near_limits(
    connection: apsw.Connection,
    policy: RetentionPolicy,
    horizon_us: int | None,
    numbers: Sequence[int] | None,
    after: int,
) -> tuple[list[NearLimit], int | None]:
    """Return the next streams that may have too many events or bytes, or a first event before `horizon_us`.

    Only the sorted `numbers` are searched, if they are given. Also returns the number to continue after, or None.
    """
    if numbers is None:
        last = connection.execute("SELECT max(id) FROM stream").get or 0
        through = after + PAGE_STREAMS
        page: Sequence[int] = ()
        on_page = "s.id > :after AND s.id <= :through"
    else:
        last = max(numbers[-1:], default=0)
        start = bisect_right(numbers, after)
        page = numbers[start : start + PAGE_STREAMS]
        through = max(page[-1:], default=last)
        on_page = "s.id IN (SELECT value FROM json_each(:page))"
    is_large = "0" if policy.max_bytes is None else _MAY_BE_LARGE
    is_old = "0" if horizon_us is None else _may_be_old(connection)
    # NOT INDEXED keeps SQLite from the index of ids, which would suit the pattern.
    sql = f"""
        SELECT s.id, s.name, s.visible_from, s.version, {is_large} AS is_large, {is_old} AS is_old
        FROM stream s NOT INDEXED
        WHERE {on_page} AND s.version > s.visible_from AND {MATCHES_PATTERN}
            AND (s.version - s.visible_from >= :count OR is_large OR is_old)
        ORDER BY s.id LIMIT {PAGE_NEAR}
    """  # noqa: S608 - constants
    limits = {"count": policy.max_count, "bytes": policy.max_bytes, "horizon": horizon_us}
    place = {"after": after, "through": through, "page": json.dumps(page)}
    rows = connection.execute(sql, pattern_bindings(policy.pattern) | place | limits)
    near = [NearLimit(*row) for row in rows]
    if len(near) == PAGE_NEAR:
        through = near[-1].number
    return near, through if through < last else None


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
    connection: apsw.Connection, near: NearLimit, version: int, is_expired: Callable[[int, int], bool]
) -> bool:
    """Return whether an event is lost, or `is_expired` holds for its time and the time of its arrival."""
    # A lost or missing event has no known time. It counts as expired, so that the search does not rule its stream out.
    row = connection.execute(
        f"SELECT {_IS_LOST}, {happened_at(connection)}, {CLOCK_US} FROM event e WHERE e.stream = ? AND e.version = ?",  # noqa: S608 - constants
        (near.number, version),
    ).fetchone()
    if row is None:
        return True
    is_lost, happened_us, arrived_us = row
    return bool(is_lost) or is_expired(happened_us, arrived_us)


@reads(no_payloads)
def first_within(connection: apsw.Connection, near: NearLimit, max_bytes: int) -> int:
    """Return the lowest version from which the stream's events take at most `max_bytes`."""
    return Sizes(connection, near.number, near.first, near.last).first_within(max_bytes)


@reads(no_payloads)
def may_have_snapshot(connection: apsw.Connection, stream_id: str) -> bool:
    """Return whether any snapshot has the stream's id. This does not look the stream up, and so reads less."""
    return bool(connection.execute("SELECT 1 FROM snapshot WHERE stream = ? LIMIT 1", (stream_id,)).get)


@reads(no_payloads)
def last_beyond(
    connection: apsw.Connection, policy: RetentionPolicy, before_us: int | None, most: int
) -> list[str]:
    """Return the streams whose last event alone is too old or too large. Only the `most` oldest are examined.

    They are chosen among ten times as many names.
    """
    if before_us is None and policy.max_bytes is None:
        return []
    # The time index and the sizes of the streams rule out most events, whose rows are then not read. The newest
    # positions are always candidates, because the time index lacks them, so two ranges are needed.
    last = connection.execute("SELECT max(position) FROM event").get or 0
    old = (
        ()
        if before_us is None
        else candidate_ranges(connection, Span(until_us=before_us - 1), 1, last, backward=True)
    )
    newest, earlier, *_ = *islice(old, 2), PositionRange(0, 0), PositionRange(0, 0)
    sql = f"""
        SELECT s.name FROM (
            SELECT id FROM (SELECT id FROM stream WHERE name >= :start AND name < :start || x'ff' LIMIT 10 * :most)
            ORDER BY id LIMIT :most
        ) oldest CROSS JOIN stream s ON s.id = oldest.id
        CROSS JOIN event e ON e.position = (
            SELECT position FROM event WHERE stream = s.id AND version = s.version
                AND (position <= :earlier OR position BETWEEN :low AND :high OR (:bytes NOT NULL AND {_MAY_BE_LARGE}))
        )
        WHERE s.version >= s.visible_from AND {MATCHES_PATTERN}
            AND ({happened_at(connection)} < :before OR octet_length(e.data) > :bytes)
    """  # noqa: S608 - constants
    given = {
        "start": literal_start(policy.pattern),
        "most": most,
        "low": newest.low,
        "high": newest.high,
        "earlier": earlier.high,
        "before": before_us,
        "bytes": policy.max_bytes,
    }
    return [name for (name,) in connection.execute(sql, pattern_bindings(policy.pattern) | given)]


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
