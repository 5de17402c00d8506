"""The rules for roll-ups in the state machine, to which the data of a row is opaque.

A stream's rows change only when its first readable version rises, or by a `RemoveRollUps`, of which the store keeps a
count. A command names both numbers as its sender read them, and so applies only to the rows that it was computed from.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import gcd
from typing import Final

import msgspec

from shoal.errors import InvalidRequest
from shoal.model.machine.commands import RemoveRollUps, RollUpAndCut, RollUpKey, RollUpRow
from shoal.model.machine.head import Head
from shoal.model.machine.outdated import Outdated
from shoal.model.machine.retention_policies import governs
from shoal.types import RetentionPolicy

ROWS_BYTES: Final = 512 * 1024
"""The most bytes of data in the rows of one command."""
ROW_SPAN_US: Final = 64 * 24 * 3600 * 1_000_000
"""The longest time that one row may cover. It tells a read how far back an overlapping row can begin."""
FARTHEST_US: Final = 2**62
"""No row lies this far from 1970, so times can be added without leaving SQLite's integers."""
_KEY_BYTES: Final = 32


class RollUpsChanged(msgspec.Struct, frozen=True, gc=False):
    """Roll-ups to delete (`dropped`), and then to store (`rows`).

    `life` is the stream's first version after its latest delete (`Head.recreated_from`).
    """

    stream_id: str
    life: int
    rows: Sequence[RollUpRow]
    dropped: Sequence[RollUpKey] = ()


PendingRollUps = Mapping[str, Sequence[tuple[int, RollUpsChanged | None]]]
"""For each stream, the changes that SQLite has not committed, with their log indexes. None stands for a delete."""


def roll_up_ms_of(
    policies: Sequence[RetentionPolicy], intervals: Mapping[str, int], stream_id: str
) -> int | None:
    """Return the interval in which a stream is rolled up, or None. `intervals` is `StoreState.roll_up_ms`.

    If several policies roll the stream up, it is the longest interval from which each of theirs can be composed.
    """
    wanted = (
        intervals[each.name] for each in policies if each.name in intervals and governs(each, stream_id)
    )
    return gcd(*wanted) or None


def rows_bytes(rows: Iterable[RollUpRow]) -> int:
    """Return about how many bytes the rows take in a log entry."""
    return sum(len(row.data) + _KEY_BYTES for row in rows)


def change_of(command: RollUpAndCut | RemoveRollUps, head: Head, removals: int) -> RollUpsChanged:
    """Return what a command does to the roll-ups of its stream. Raises Outdated, InvalidRequest."""
    if (command.first_version, command.removals) != (head.visible_from, removals):
        raise Outdated
    if sum(len(row.data) for row in command.rows) > ROWS_BYTES:
        raise InvalidRequest(
            f"one step can store at most {ROWS_BYTES:,} bytes of roll-ups: remove fewer events"
        )
    keys = (*command.dropped, *(row.key for row in command.rows))
    if not all(
        abs(start_us) < FARTHEST_US and 0 < length <= ROW_SPAN_US for start_us, length in keys
    ) or not all(0 < row.end_us - row.start_us <= ROW_SPAN_US for row in command.rows):
        raise InvalidRequest(f"a roll-up of {command.stream_id!r} has impossible times")
    return RollUpsChanged(command.stream_id, head.recreated_from, command.rows, command.dropped)
