"""A block range index on event times, which serves time filters without an index entry per event.

Event times mostly increase with position. The table `clock_block` stores the earliest and latest time of each full
block of 1,024 positions, so a read can skip the blocks that cannot match.

A block that is not indexed is always scanned. The latest, partial block is never indexed. At feature level 1 no block
is indexed, and after the level is raised, existing blocks are indexed gradually.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final, NamedTuple

import apsw

from shoal.model.machine.sizes import row_bytes
from shoal.model.rows import Row
from shoal.model.time.event_time import FIRST_US, LAST_US
from shoal.model.time.timestamps import Span
from shoal.storage.tables.schema import CORRECTIONS, schema_of
from shoal.store.common.ports import Bounds

SINCE: Final = 4
"""The number of the migration that created the `clock_block` table and the `occurred_us` column."""
BLOCK: Final = 1_024
STEP_BLOCKS: Final = 8
"""How many blocks of not yet indexed events are added to the time index in each SQLite commit.

This takes the writer thread a few milliseconds.
"""
SCAN_POSITIONS: Final = 20_000
"""The most positions that one page of a read scans when it must check each event's time individually."""

_READING_US: Final = (  # SQL version of shoal.model.time.event_time.happened_us
    f"CASE WHEN e.reading_us BETWEEN {FIRST_US} AND {LAST_US} THEN e.reading_us ELSE e.epoch_us END"
)
_RECORDED_US: Final = f"coalesce(e.occurred_us, {_READING_US})"
_CORRECTIONS: Final = f"(SELECT value FROM meta WHERE key = '{CORRECTIONS}')"  # noqa: S608 - a constant
"""SQL for the clock corrections, or NULL. They are a JSON array of `[id, first position, last position, shift_us]`."""


def _corrected(time_us: str, shift_us: str, first: str, last: str) -> str:
    """Return SQL for `time_us`, shifted by each clock correction that overlaps positions `first` to `last`."""
    return (
        f"({time_us} + CASE WHEN {_CORRECTIONS} IS NULL THEN 0 ELSE (SELECT ifnull(sum({shift_us}), 0) "  # noqa: S608
        f"FROM json_each({_CORRECTIONS}) c WHERE c.value ->> 1 <= {last} AND c.value ->> 2 >= {first}) END)"
    )


CLOCK_US: Final = _corrected(f"({_READING_US})", "c.value ->> 3", "e.position", "e.position")
"""SQL for the time that a node's clock gave an event, with the current clock corrections applied."""
HAPPENED_US: Final = f"coalesce(e.occurred_us, {CLOCK_US})"
"""SQL for the time supplied by an event's sender, falling back to `CLOCK_US`. Needs the `occurred_us` column."""

# SQL for the first and last position of a block of events. A clock correction may apply to only some of a block's
# events. The block's time range, computed below, therefore covers both the corrected and the uncorrected times.
_ENDS: Final = (f"block * {BLOCK}", f"block * {BLOCK} + {BLOCK - 1}")
_LOWEST_US: Final = _corrected("lowest_us", "min(c.value ->> 3, 0)", *_ENDS)
_HIGHEST_US: Final = _corrected("highest_us", "max(c.value ->> 3, 0)", *_ENDS)
_MAY_HAVE: Final = f"{_HIGHEST_US} >= :since AND {_LOWEST_US} <= :until"
_LIES_IN: Final = f"{_LOWEST_US} >= :since AND {_HIGHEST_US} <= :until"

BLOCK_OF_EVENT: Final = f"LEFT JOIN clock_block b ON b.block = e.position / {BLOCK}"
COVERS_EVENT: Final = f"b.block IS NULL OR {_RECORDED_US} BETWEEN b.lowest_us AND b.highest_us"
"""SQL that verifies the time index: whether the block that `BLOCK_OF_EVENT` joins to an event covers its time."""


class PositionRange(NamedTuple):
    """The positions `low` to `high`. `whole` means that every event there lies in the requested time range."""

    low: int
    high: int
    whole: bool = False


# -- writing -----------------------------------------------------------------------------------------


def add_blocks(connection: apsw.Connection, position: int) -> bool:
    """Add newly completed blocks, and a few older ones, to the time index. Return whether older blocks remain."""
    if not has_times(connection):
        return False
    full = (position + 1) // BLOCK
    # An empty index begins at the newest full block, and grows backwards.
    first, last = _known(connection) or (full, full - 1)
    older = [*islice(_blocks_down(connection, first - 1, 0), STEP_BLOCKS)]
    for block in (*reversed([*_blocks_down(connection, full - 1, last + 1)]), *older):
        connection.execute(
            f"INSERT INTO clock_block SELECT ?, min({_RECORDED_US}), max({_RECORDED_US}) "  # noqa: S608 - constants
            "FROM event e WHERE e.position BETWEEN ? AND ?",
            (block, block * BLOCK, block * BLOCK + BLOCK - 1),
        )
    return bool(older) and older[-1] > 0


def _blocks_down(connection: apsw.Connection, block: int, lowest: int) -> Iterator[int]:
    """Yield the blocks from `block` down to `lowest`. Empty ones in between need no row, and there may be millions."""
    while block > lowest:
        yield block
        below = connection.execute("SELECT max(position) FROM event WHERE position < ?", (block * BLOCK,)).get
        block = max(lowest, (below or 0) // BLOCK)
    if block == lowest:
        yield block


def lacks_blocks(connection: apsw.Connection, position: int) -> bool:
    """Whether the time index lacks a row for any complete block of positions."""
    if not has_times(connection):
        return False
    known = _known(connection)
    return position >= BLOCK - 1 if known is None else known[0] > 0


def has_times(connection: apsw.Connection) -> bool:
    """Whether the database's schema has the table `clock_block` and the column `occurred_us`."""
    return schema_of(connection) >= SINCE


def _known(connection: apsw.Connection) -> tuple[int, int] | None:
    """Return the first and the last block number in the time index, or None. It lacks no event between them."""
    first, last = connection.execute(
        "SELECT (SELECT min(block) FROM clock_block), (SELECT max(block) FROM clock_block)"
    ).get
    return None if first is None or last is None else (int(first), int(last))


# -- reading -----------------------------------------------------------------------------------------


def read_within(
    connection: apsw.Connection,
    span: Span,
    bounds: Bounds,
    read: Callable[[Bounds], tuple[list[Row], int]],
) -> tuple[list[Row], int]:
    """Read a page of events within the time range `span`. Returns the rows and the last position scanned.

    `read` is called for each range of positions that may contain such events. It must still check each event's time.
    """
    backward = bounds.direction == "backward"
    found: list[Row] = []
    left = SCAN_POSITIONS
    left_bytes = bounds.max_bytes
    for candidate in candidate_ranges(connection, span, bounds.low, bounds.high, backward=backward):
        low, high, whole = candidate
        # Only the ranges whose events may fail the time filter count against `SCAN_POSITIONS`.
        if not whole:
            low, high = (max(low, high - left + 1), high) if backward else (low, min(high, low + left - 1))
            left -= high - low + 1
        part = Bounds(low, high, bounds.direction, bounds.limit - len(found), left_bytes)
        rows, reached = read(part)
        found += rows
        left_bytes -= sum(map(row_bytes, rows))
        is_full = len(found) >= bounds.limit or left_bytes <= 0 or left <= 0
        if is_full or reached != (low if backward else high):
            return found, reached
    return found, bounds.low if backward else bounds.high


def candidate_ranges(
    connection: apsw.Connection, span: Span, low: int, high: int, *, backward: bool
) -> Iterator[PositionRange]:
    """Yield the ranges within positions `low` to `high` that may have events in `span`, in the requested order."""
    known = _known(connection) if has_times(connection) else None
    if known is None:
        yield from _between(low, high)
        return
    first, last = known[0] * BLOCK, (known[1] + 1) * BLOCK - 1
    before, after = _between(low, min(high, first - 1)), _between(max(low, last + 1), high)
    blocks = _of_blocks(connection, span, max(low, first), min(high, last), backward=backward)
    for part in (after, blocks, before) if backward else (before, blocks, after):
        yield from part


def _between(low: int, high: int) -> list[PositionRange]:
    return [PositionRange(low, high)] if low <= high else []


def _of_blocks(
    connection: apsw.Connection, span: Span, low: int, high: int, *, backward: bool
) -> Iterator[PositionRange]:
    """Like `candidate_ranges`, but only for the blocks of positions that the time index covers.

    Adjacent blocks whose events all lie within the time range `span` are merged into one range.
    """
    order = "DESC" if backward else "ASC"
    sql = f"SELECT block, {_LIES_IN} FROM clock_block WHERE block BETWEEN :first AND :last AND "  # noqa: S608
    first, last = low // BLOCK, high // BLOCK
    while low <= high and first <= last:
        asked = {"since": span.since_us, "until": span.until_us, "first": first, "last": last}
        found = connection.execute(f"{sql} {_MAY_HAVE} ORDER BY block {order} LIMIT 1", asked).fetchone()
        if found is None:
            return
        block, whole = found
        # `near` and `far` are the first and the last block of the range, in the direction of the read.
        near = far = int(block)
        if whole:
            asked |= {"last": near - 1} if backward else {"first": near + 1}
            other = connection.execute(
                f"{sql} NOT ({_LIES_IN}) ORDER BY block {order} LIMIT 1", asked
            ).fetchone()
            end = first if backward else last
            far = end if other is None else int(other[0]) + (1 if backward else -1)
        begin, end = min(near, far), max(near, far)
        yield PositionRange(max(low, begin * BLOCK), min(high, end * BLOCK + BLOCK - 1), bool(whole))
        first, last = (first, far - 1) if backward else (far + 1, last)
