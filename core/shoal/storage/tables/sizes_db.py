"""Stores the total size of each block of 1,024 events in a stream, so that retention need not read events.

From feature level 2 on, the totals are updated as events are stored. Blocks written before that have no total. Their
size is estimated from the average size of an event in the file.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import apsw

from shoal.storage.extents import (
    about_stream,
    reads,
)
from shoal.storage.tables.database import used_bytes
from shoal.storage.tables.deletions_db import has_deletions
from shoal.store.common.ports import Surplus

BLOCK: Final = 1_024


def add_sizes(connection: apsw.Connection, more: Mapping[tuple[int, int], int]) -> None:
    """Add to the stored sizes. `more` maps each (stream row id, block number) to the bytes to add.

    A file has the table `stream_size` only if it also has the tables of deletions.
    """
    if has_deletions(connection):
        connection.executemany(
            "INSERT INTO stream_size VALUES (?,?,?) ON CONFLICT DO UPDATE SET bytes = bytes + excluded.bytes",
            [(*place, size) for place, size in more.items()],
        )


def forget_sizes(connection: apsw.Connection, stream: int, before_version: int) -> None:
    """Delete a stream's byte counts for the versions before `before_version`.

    One count is stored per block of versions. Only blocks that lie entirely before `before_version` are deleted.
    """
    if has_deletions(connection):
        connection.execute(
            "DELETE FROM stream_size WHERE stream = ? AND block < ?", (stream, before_version // BLOCK)
        )


@reads(about_stream)
def surplus(
    connection: apsw.Connection,
    stream_id: str,
    max_count: int | None,
    before_us: int | None,
    max_bytes: int | None,
    before_version: int = 0,
) -> Surplus:
    """Return the range of a stream's oldest events that a retention policy would remove.

    The stream's last event is always kept. Any other event is included if:

    - its time is earlier than `before_us`, or
    - its version is lower than `before_version`, or
    - keeping it would exceed `max_count` or `max_bytes`.
    """
    found = connection.execute(
        "SELECT id, version, visible_from FROM stream WHERE name = ? AND tombstoned = 0 AND version >= visible_from",
        (stream_id,),
    ).fetchone()
    if found is None:
        return Surplus(0, 0, 0, 0)
    number, version, first = (int(value) for value in found)
    end = max(first, before_version)
    if max_count is not None:
        end = max(end, version + 1 - max_count)
    if before_us is not None:
        end = max(end, _first_since(connection, number, end, version, before_us))
    sizes = Sizes(connection, number, first, version)
    if max_bytes is not None:
        end = max(end, sizes.first_within(max_bytes))
    end = min(end, version)
    return Surplus(first, end, version, sizes.before(end))


def _first_since(connection: apsw.Connection, stream: int, low: int, high: int, since_us: int) -> int:
    """Find the first version from `low` to `high` with `epoch_us` >= `since_us`, by binary search."""
    while low < high:
        middle = (low + high) // 2
        sql = "SELECT epoch_us FROM event WHERE stream = ? AND version = ?"
        epoch_us = connection.execute(sql, (stream, middle)).get
        if epoch_us is not None and epoch_us < since_us:
            low = middle + 1
        else:
            high = middle
    return low


class Sizes:
    """Estimates the sizes of a stream's events from version `first` to `last`.

    Sizes are stored only as totals for blocks of `BLOCK` events, so each event counts as the average of its block.
    """

    def __init__(self, connection: apsw.Connection, stream: int, first: int, last: int) -> None:
        self._first = first
        self._last = last
        self._sums: dict[int, int] = dict(
            connection.execute(
                "SELECT block, bytes FROM stream_size WHERE stream = ? AND block BETWEEN ? AND ?",
                (stream, first // BLOCK, last // BLOCK),
            )
        )
        self._blocks = range(first // BLOCK, last // BLOCK + 1)
        lacks = len(self._sums) < len(self._blocks)
        self._average = _average(connection) if lacks else 0.0

    def _of_one(self, block: int) -> float:
        """Return the average event size in the given block of `BLOCK` consecutive versions."""
        size = self._sums.get(block)
        return self._average if size is None else size / (min(self._last + 1 - block * BLOCK, BLOCK))

    def first_within(self, max_bytes: int) -> int:
        """Return the lowest version such that the events from that version onwards take at most `max_bytes`."""
        left = float(max_bytes)
        for block in reversed(self._blocks):
            begin, end = max(self._first, block * BLOCK), min(self._last + 1, (block + 1) * BLOCK)
            size = self._of_one(block)
            if size * (end - begin) > left:
                return end - int(left / size)
            left -= size * (end - begin)
        return self._first

    def before(self, version: int) -> int:
        """Return the estimated total size of the events before `version`."""
        total = 0.0
        for block in self._blocks:
            begin, end = max(self._first, block * BLOCK), min(version, (block + 1) * BLOCK)
            if begin >= end:
                break
            total += self._of_one(block) * (end - begin)
        return int(total)


def _average(connection: apsw.Connection) -> float:
    """Return the average size of an event: the file's used bytes divided by its number of events."""
    return used_bytes(connection) / max(1, int(connection.execute("SELECT total(events) FROM type").get))
