"""Decides which backup is due, and which files can be removed. All functions are pure.

Age alone removes nothing. Enough later backups must exist too, so a clock that jumps by years counts as one day.
"""

# A *point* is one file of a folder of backups. Points sort by their `number`, oldest first, and `entry` is a point's
# last log entry. There are these kinds, of which the first two are called *lasting*:
#
# - A `full` has all data, and is made weekly.
# - A `day` has the changes since the last lasting backup, and is made daily.
# - A `round` has the log entries since the previous file, and a `step` stands in for one. Both count as rounds here.
#
# A point's *chain* is the files that are `needed` to restore it. Enough files are kept to restore any round of the last
# day, and any day of the last week.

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
    # An idle store gets full backups only until its last change is in all kept files. That change may be a hard delete,
    # whose data stays in the older backups until new ones have replaced them.
    is_settled = len(fulls) >= FULL_BACKUPS and sound[0].entry == sound[-1].entry
    # With `abs`, a backup that a wrong clock has dated far into the future does not put off the next one.
    if abs(_days(fulls[-1], now_us)) >= WEEK_DAYS and not is_settled:
        return "full"
    last = next(each for each in reversed(sound) if each.kind in LASTING)
    # A daily backup is due if rounds have followed the last lasting one, and the date has changed since.
    return "day" if last != sound[-1] and _days(last, now_us) else None


def outdated(points: Sequence[Point], sound: Sequence[Point], now_us: int) -> list[Point]:
    """Return those of `points` that the restorable points `sound` have made needless."""
    lasting = [each for each in sound if each.kind in LASTING]
    # Lasting backups are outdated if their number is below `all_before`, and rounds if it is below `rounds_before`.
    # Going back in time, `later` counts the lasting backups after `point`, and `fulls` the full ones from `point` on.
    all_before = rounds_before = fulls = 0
    for later, point in enumerate(reversed(lasting)):
        fulls += point.kind == "full"
        # A lasting backup replaces the rounds before it once it is a day old, and another has followed it.
        if later and now_us - point.made_us >= DAY_US:
            rounds_before = max(rounds_before, point.number)
        # A full backup replaces all before it once it is a week old. The clock may be wrong, so the later files must
        # show that week too: either two more full backups, or a week of lasting ones of which one is full.
        has_successors = fulls > FULL_BACKUPS or (fulls == FULL_BACKUPS and later >= WEEK_DAYS)
        if point.kind == "full" and has_successors and _days(point, now_us) >= WEEK_DAYS:
            all_before = max(all_before, point.number)
    # The state at the end of a day is normally kept by the next day's lasting backup. If the next day has no files, as
    # in an outage, only the day's last point has that state, so its chain is kept for a week.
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
    # Later files depend on earlier ones, so remove the oldest spare file together with its dependants. Those of a
    # lasting backup end at the next full one, and those of a round at the next lasting one.
    kinds = ("full",) if spare and spare[0].kind in LASTING else LASTING
    end = next((each for each in points if spare and each > spare[0] and each.kind in kinds), chain[-1])
    return [each for each in spare if each < end]


def _days(point: Point, now_us: int) -> int:
    """Return how many midnights, in UTC, have passed between `point` and `now_us`."""
    return now_us // DAY_US - point.made_us // DAY_US
