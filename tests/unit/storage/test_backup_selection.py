"""The rules that choose a folder of backups, and a backup by its time."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.errors import InvalidRequest
from shoal.storage.backups.layout import Line, Point
from shoal.storage.backups.selection import Folder, last_by, lineage
from shoal.storage.tables.database import MOST_ORIGINS, origins_in, with_origins

HOUR_US = 3_600_000_000


def folder(name: str, last: int, *hours: int, **origins: int) -> Folder:
    """A folder, named by its number and history, whose backups have one entry each, up to `last`."""
    points = [
        Point(entry, hour * HOUR_US, "round", entry, "", "", "", Path(str(entry)))
        for entry, hour in enumerate(hours or [0], last + 1 - len(hours or [0]))
    ]
    return Folder(Line(int(name[0]), name[1], 0, Path(name)), points, origins)


FIRST = folder("1a", 100, 900, 999)
LINEAGES = {
    "a new card": ("1", FIRST, folder("2n", 5, 0, 23)),
    "a new card that ran for a day": ("", FIRST, folder("2n", 5, 0, 24)),
    "a day on a clock that was set back": ("", FIRST, folder("2n", 5, 0, 20, 0, 20)),
    "a new card with as many entries": ("", folder("1n", 100), folder("2a", 100, 0, 99)),
    "a new card with more entries": ("", FIRST, folder("2n", 101)),
    "two brief stores": ("", folder("1a", 4), folder("2n", 5)),
    "a trial before the real store": ("2", folder("1n", 4), folder("2a", 100, 0, 99)),
    "clocks that go back": ("123", FIRST, folder("2b", 200, 50, 99, a=100), folder("3c", 300, a=100, b=200)),
    "a deleted origin": ("3", folder("2n", 5), folder("3b", 200, a=100)),
    "a history without backups": ("13", FIRST, folder("3c", 300, a=100, b=200)),
    "an undo": ("", FIRST, folder("2b", 95, a=90)),
    "an undo that has overtaken": ("", folder("1a", 100), folder("2b", 900, 0, 99, a=99)),
    "an undo long ago": ("", folder("1a", 100), folder("2b", 95, a=90), folder("3c", 300, b=95)),
    "a rehearsal beside the replacement": ("", FIRST, folder("2b", 102, a=100), folder("3c", 300, a=100)),
    "the same without their origin": ("", folder("2b", 102, a=100), folder("3c", 300, a=100)),
    "a salvage that keeps the history": ("12", FIRST, folder("2a", 102, a=100)),
    "an older copy that has overtaken": ("", FIRST, folder("2a", 102)),
}


@pytest.mark.parametrize("case", LINEAGES)
def test_a_folder_is_chosen_only_if_no_other_can_be_meant(case: str) -> None:
    expected, *folders = LINEAGES[case]
    assert "".join(str(each.line.number) for each in lineage(folders)) == expected


@pytest.mark.parametrize(
    ("first", "second", "hour", "expected"),
    [
        ((1, 3), (5, 7), 2, 9),
        ((1, 3), (5, 7), 4, 10),
        ((1, 3), (5, 7), 5, 19),
        ((1, 3), (5, 7), 99, 20),
        ((50, 60), (5, 7), 6, 19),
        ((1, 2), (5, 3, 6, 8), 7, 19),
        ((50, 60), (5, 7), 55, ["9", "20"]),
        ((1, 2), (5, 7, 4), 6, ["18", "20"]),
        ((1, 2), (5, 4, 8), 6, ["18", "19"]),
        ((1, 2), (5, 5, 8), 6, ["18", "19"]),
    ],
)
def test_a_time_chooses_a_backup_only_if_no_clock_was_behind(first, second, hour, expected) -> None:
    family = [folder("1a", 10, *first), folder("2b", 20, *second)]
    if isinstance(expected, int):
        assert last_by(family, hour * HOUR_US).entry == expected
    else:
        with pytest.raises(InvalidRequest, match="out of order") as refused:
            last_by(family, hour * HOUR_US)
        assert [*refused.value.facts["choices"]] == expected


def test_only_the_latest_origins_are_kept() -> None:
    meta: dict[str, bytes] = {}
    for number in range(MOST_ORIGINS + 1):
        meta = with_origins(meta, {str(number): number})
    assert [*origins_in(meta).values()] == [*range(1, MOST_ORIGINS + 1)]
