"""Uses the order of rows to resolve local times in the hour that repeats when daylight saving time ends.

For example, in 01:30, 02:00, 02:30, 02:00, 02:30, 03:00, the step back shows that the second 02:00 and 02:30 come after
the clock change.

Every ambiguous time arrives as its first occurrence. `resolved` collects such rows in `held` until a row outside that
hour arrives. `_disambiguated` then moves some of them to the second occurrence, with the help of the times just
`before` and `after` the hour. The rows always keep their order.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta
from itertools import pairwise
from statistics import median_low
from typing import Final

import msgspec

from shoal.errors import InvalidRequest
from shoal.types import NewEvent
from shoal_host.event_files.lines import Lines
from shoal_host.event_files.times import EPOCH

MAX_BUFFERED_ROWS: Final = 1_000_000
"""The most rows to buffer from the hour that repeats when daylight saving time ends."""


class TimedRow(msgspec.Struct, frozen=True, gc=False):
    """An event, the line on which its row begins, and its timezone-aware time."""

    line: int
    event: NewEvent
    when: datetime
    misread: datetime | None = None  # the wrong time that an import by an older shoal release may have stored
    stream: str = ""  # the stream's id, if the table has a column for it

    @property
    def since_epoch(self) -> timedelta:
        """The time since 1970, for comparing rows.

        Comparing the datetimes would be wrong, because Python ignores daylight saving time if both are in the same
        zone.
        """
        return self.when - EPOCH

    @property
    def shift(self) -> timedelta:
        """If this local time occurs twice as daylight saving ends, the gap between the occurrences, else zero."""
        return self.when.utcoffset() - self.when.replace(fold=1).utcoffset()  # type: ignore[operator] # both have a zone


class _Before(msgspec.Struct, frozen=True, gc=False):
    """The last timestamp before the hour that repeats when daylight saving time ends.

    `rows` is the number of consecutive rows with this timestamp. `step` is the interval between this timestamp and the
    one before it.
    """

    since_epoch: timedelta
    rows: int = 1
    step: timedelta = timedelta()


def resolved(rows: Iterable[TimedRow], lines: Lines) -> Iterator[TimedRow]:
    """Yield the rows, resolving ambiguous local times by row order. Raises InvalidRequest if that is impossible."""
    held: list[TimedRow] = []
    before: _Before | None = None
    for row in rows:
        at = row.since_epoch
        shift = row.shift
        # The held hour is over at an unambiguous time, or at one in the repeated hour of another year.
        if held and (not shift or abs(at - held[0].since_epoch) > shift):
            yield from _disambiguated(held, before, at) or _refuse(held)
            held = []
        if shift:
            held.append(row)
            if len(held) > MAX_BUFFERED_ROWS:
                _refuse(held)
            continue
        if before is None:
            before = _Before(at)
        elif at == before.since_epoch:
            before = _Before(at, before.rows + 1, before.step)
        else:
            before = _Before(at, step=at - before.since_epoch)
        yield row
    if held:
        decided = _disambiguated(held, before, None)
        if decided is None and lines.growing:
            lines.warn(f"held back line {held[0].line} and those after it until the repeated hour is over")
        else:
            yield from decided or _refuse(held)


def _disambiguated(
    held: list[TimedRow], before: _Before | None, after: timedelta | None
) -> list[TimedRow] | None:
    """Resolve the times in `held`, which lie in the hour that repeats when daylight saving time ends.

    Each row is assigned to the first or second occurrence of that hour, so that the rows are in order. Return the
    adjusted rows, or None if there is no unique assignment.
    """
    times = [row.since_epoch for row in held]
    # A file lists its rows oldest first (rising) or newest first. A turn is the index of a row that steps against that
    # direction: 02:00, 02:30, 02:00, 02:30 rises with a turn at 2. The clock change explains at most one turn, and the
    # rows `before` and `after` the hour must agree with the direction.
    turns = {
        rising: [at for at, (a, b) in enumerate(pairwise(times), 1) if (b < a if rising else b > a)]
        for rising in (True, False)
    }
    directions = {rising for rising, found in turns.items() if len(found) <= 1}
    if before is not None:
        directions &= {before.since_epoch < times[0]}
        if before.step:
            directions &= {before.step > timedelta()}
    if after is not None:
        directions &= {after > times[0]}
    if len(directions) != 1:
        return None
    rising = directions.pop()
    if turns[rising]:
        turn = turns[rising][0]
    elif _is_hourly(held, before, after):
        turn = len(held) // 2
    else:
        return None
    # `fold=1` is the second occurrence of the hour. In a rising file it begins at the turn, and otherwise ends there.
    rows = [
        msgspec.structs.replace(row, when=row.when.replace(fold=int((at >= turn) == rising)))
        for at, row in enumerate(held)
    ]
    if turns[rising] and not _is_clock_change(rows, turn, held[0].shift, before, after):
        return None
    return rows


def _is_clock_change(
    rows: list[TimedRow], turn: int, shift: timedelta, before: _Before | None, after: timedelta | None
) -> bool:
    """Return whether local time jumps backward at row `turn` because daylight saving time ended.

    The alternative is that two rows are out of order. For example, 02:30 followed by 02:29 would mean a 59-minute gap
    if the clocks changed. A gap of over half an hour is accepted only if the other rows are about that far apart.
    """
    pause = abs(rows[turn].since_epoch - rows[turn - 1].since_epoch)
    times = [row.since_epoch for row in rows]
    earlier = ([before.since_epoch] if before else []) + times[:turn]
    later = times[turn:] + ([] if after is None else [after])
    steps = [abs(b - a) for side in (earlier, later) for a, b in pairwise(side) if a != b]
    return pause <= shift / 2 or (bool(steps) and pause <= median_low(steps) * 1.5)


def _is_hourly(held: list[TimedRow], before: _Before | None, after: timedelta | None) -> bool:
    """Return whether the rows in `held` look like hourly readings taken as daylight saving time ends.

    Two consecutive hourly readings then have the same local time.
    """
    at = held[0].since_epoch
    shift = held[0].shift
    neighbours = [each for each in (before.since_epoch if before else None, after) if each is not None]
    # The one time must have twice the usual number of rows, and each neighbour must be nearly an hour or more away from
    # both of its occurrences.
    return (
        len(held) == 2 * (before.rows if before else 1)
        and held[-1].since_epoch == at
        and all(min(abs(each - at), abs(each - at - shift)) > shift * 0.9 for each in neighbours)
    )


def _refuse(held: list[TimedRow]) -> list[TimedRow]:
    line = held[0].line
    when = held[0].when
    raise InvalidRequest(
        f"line {line}: {when:%Y-%m-%d %H:%M:%S} came twice in {when.tzinfo}, where clocks went back, and the order "
        "of the rows does not show which is meant: send the rows of both hours in the order in which they were "
        f"recorded, or write the times of that hour with their offset, as in {when.isoformat()}"
    )
