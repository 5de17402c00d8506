"""The names in a directory of backups. They say all that the next backup needs, so there is no index to lose.

    shoal-NUMBER-HISTORY[-from-NUMBER]/                     a line: the backups of one history of one node or cluster
        NUMBER-TIME-KIND-INDEX-MARK-ID-PARENT.shoal         a point of kind `full` or `day`
        rounds-THOUSAND/...                                 those of kind `round` or `step`; FAT's folders are small

ID begins the file's digest, and PARENT is the ID of the file that it continues. Numbers give the order, never times.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

ID_DIGITS: Final = 12
LASTING: Final = ("full", "day")
_LINE: Final = re.compile(r"shoal-([0-9]+)-([0-9a-f]{16})(?:-from-([0-9]+))?")
POINT: Final = re.compile(
    r"([0-9]+)-([0-9]{8}t[0-9]{6}\.[0-9]{3}z)-(full|day|step|round)-([0-9]+)-([0-9a-f]*)-([0-9a-f]+)-([0-9a-f]*)\.shoal"
)


class Point(NamedTuple):
    """One file, and so one moment that can be restored.

    A `full` has all data, and a `day` is an increment to the last `day` or `full`. A `round` has the log entries since
    the previous file, and a `step` is an increment that stands in for a `round`.

    `entry` is the index of the file's last log entry, and `mark` tells that entry from another with the same index. The
    `parent` of a `full` is empty.
    """

    number: int
    made_us: int
    kind: str
    entry: int
    mark: str
    id: str
    parent: str
    path: Path = Path()


class Line(NamedTuple):
    """The folder of one history. `origin` is the number of the line from which its store was restored, or 0."""

    number: int
    history: str
    origin: int
    path: Path

    def points(self) -> list[Point]:
        """List the files, oldest first. Raises OSError."""
        found = []
        for path in (*self.path.iterdir(), *self.path.glob("rounds-*/*")):
            if name := POINT.fullmatch(path.name):
                with suppress(ValueError):  # not a date, and so somebody else's file
                    made_us = round(datetime.fromisoformat(name[2].upper()).timestamp() * 1_000) * 1_000
                    found.append(
                        Point(int(name[1]), made_us, name[3], int(name[4]), name[5], name[6], name[7], path)
                    )
        return sorted(found)

    def path_of(self, point: Point) -> Path:
        """Return where a new file belongs."""
        seconds, ms = divmod(point.made_us // 1_000, 1_000)
        time = f"{datetime.fromtimestamp(seconds, UTC):%Y%m%dt%H%M%S}.{ms:03d}z"
        folder = self.path if point.kind in LASTING else self.path / f"rounds-{point.number // 1_000:05d}"
        return (
            folder
            / f"{point.number:08d}-{time}-{point.kind}-{point.entry}-{point.mark}-{point.id}-{point.parent}.shoal"
        )


def lines_in(directory: Path) -> list[Line]:
    """List the lines, oldest first. `directory` may also be the folder of one line. Raises OSError."""
    named = ((_LINE.fullmatch(path.name), path) for path in (directory.resolve(), *directory.iterdir()))
    return sorted(Line(int(m[1]), m[2], int(m[3] or 0), path) for m, path in named if m and path.is_dir())


def line_of(path: Path) -> Line | None:
    """Return the line of which `path` is a point, if any. Raises OSError."""
    folders = path.resolve().parents[:2] if POINT.fullmatch(path.name) else ()
    return next((lines_in(each)[0] for each in folders if _LINE.fullmatch(each.name)), None)


def new_line(directory: Path, history: str, origin: int) -> Line:
    """Name the next line of a directory. Raises OSError, and ValueError unless `history` is the id of one."""
    number = max((each.number for each in lines_in(directory)), default=0) + 1
    name = f"shoal-{number}-{history}" + (f"-from-{origin}" if origin else "")
    if not _LINE.fullmatch(name):
        raise ValueError(f"{history!r} is not the id of a history")
    return Line(number, history, origin, directory / name)


def versions_in(folder: Path) -> list[Path]:
    """List the files of secrets in the folder of a history, oldest first."""
    return sorted(each for each in folder.iterdir() if re.fullmatch(r"[0-9]{8}\.secrets", each.name))


def restorable(points: Sequence[Point]) -> list[Point]:
    """Return the points for which no earlier file is missing."""
    ids = {""}
    found = []
    for point in points:
        if point.parent in ids:
            ids.add(point.id)
            found.append(point)
    return found


def needed(point: Point, points: Sequence[Point]) -> list[Point]:
    """Return the files that a restore of `point` reads, in order, as far back as they exist."""
    by_id = {each.id: each for each in points}
    chain = [point]
    while parent := by_id.pop(chain[-1].parent, None):
        chain.append(parent)
    return chain[::-1]
