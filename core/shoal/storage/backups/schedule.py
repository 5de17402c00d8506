"""Decides which backup is due, and which files can be removed. All functions are pure.

Age alone removes nothing. Enough later backups must exist too, so a clock that jumps by years counts as one day.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from shoal.storage.backups.layout import LASTING, Point, needed

DAY_US: Final = 86_400_000_000
WEEK_DAYS: Final = 7
FULL_BACKUPS: Final = 2


def due(sound: Sequence[Point], now_us: int) -> str | None:
    """Return the kind of lasting backup that should follow the restorable points `sound`, if any."""
    fulls = [each for each in sound if each.kind == "full"]
    # An idle store gets full backups only until its last change, which may be a hard delete, is in all of them.
    is_settled = len(fulls) >= FULL_BACKUPS and sound[0].entry == sound[-1].entry
    if abs(_days(fulls[-1], now_us)) >= WEEK_DAYS and not is_settled:
        return "full"
    last = next(each for each in reversed(sound) if each.kind in LASTING)
    return "day" if last != sound[-1] and _days(last, now_us) else None


def outdated(points: Sequence[Point], sound: Sequence[Point], now_us: int) -> list[Point]:
    """Return those of `points` that the restorable points `sound` have made needless."""
    lasting = [each for each in sound if each.kind in LASTING]
    # The *lasting* backups are the full and the daily ones. They are outdated if their number is below `all_before`,
    # and other files if it is below `rounds_before`. Going back in time, `later` counts the lasting backups after
    # `point`, and `fulls` the full ones from `point` on.
    all_before = rounds_before = fulls = 0
    for later, point in enumerate(reversed(lasting)):
        fulls += point.kind == "full"
        if later and now_us - point.made_us >= DAY_US:
            rounds_before = max(rounds_before, point.number)
        has_successors = fulls > FULL_BACKUPS or (fulls == FULL_BACKUPS and later >= WEEK_DAYS)
        if point.kind == "full" and has_successors and _days(point, now_us) >= WEEK_DAYS:
            all_before = max(all_before, point.number)
    # After an outage, the last round of a day has no lasting backup close behind it, and stands for its day.
    spared: set[Point] = set()
    for point, following in pairwise(sound):
        if _days(point, following.made_us) > 1 and 0 <= _days(point, now_us) <= WEEK_DAYS:
            spared.update(needed(point, sound))
    return [
        each
        for each in points
        if each.number < (all_before if each.kind in LASTING else rounds_before) and each not in spared
    ]


def expendable(points: Sequence[Point], chain: Sequence[Point]) -> list[Point]:
    """Return the files to remove next from a full disk: the oldest week of backups, or the oldest day of rounds.

    The files of `chain`, and those after its end, are never among them.
    """
    spare = sorted({each for each in points if each < chain[-1]} - {*chain})
    kinds = ("full",) if spare and spare[0].kind in LASTING else LASTING
    end = next((each for each in points if spare and each > spare[0] and each.kind in kinds), chain[-1])
    return [each for each in spare if each < end]


def _days(point: Point, now_us: int) -> int:
    """Return how many midnights, in UTC, have passed between `point` and `now_us`."""
    return now_us // DAY_US - point.made_us // DAY_US
