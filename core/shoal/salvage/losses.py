"""Gathers what a store has lost into its report. This module does no I/O."""

# A salvage copies what it can from a damaged database, and then replays the journal on that copy. The journal has
# commands and not their outcomes, so each append is decided again. With events missing, the decision may differ from
# the original one: `doubt` records appends that may be wrongly accepted, and `refused` counts the opposite case.

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from shoal.base.text import first_few
from shoal.model.lost import LOST_STREAM
from shoal.salvage.report import Positions, StoreReport, Versions

_NAMED: Final = 10
_MOVED: Final = (
    "The versions of these streams may have moved, and events may be missing without a placeholder, so check them "
    "before you rely on their aggregates"
)
_DISPLACING: Final = (
    "The journal proves that versions of these streams are missing. Their placeholders have moved all later "
    "positions, and the stream $lost may count the same events again"
)


class Losses:
    """Builds a `StoreReport`. The events of a stream must be added in the order of their versions."""

    def __init__(self, name: str) -> None:
        self.report = StoreReport(name)
        self.new_history = False
        """Whether a position may now belong to another event than before."""
        self.refused = 0
        """The number of appends that were refused now, but may have been accepted originally."""
        self.moved: set[str] = set()
        """The streams for `StoreReport.moved`."""
        self.open_ended: set[str] = set()
        """The streams for `StoreReport.open_ended`."""
        self._displacing: set[str] = set()
        self._doubted: list[int] = []
        self._lost: dict[str, list[Versions]] = {}
        self._estimated: dict[str, list[Versions]] = {}
        self._unverified: dict[str, list[Versions]] = {}

    def lose(self, stream_id: str, version: int, position: int, *, estimated: bool) -> None:
        """Record a new placeholder. `estimated` says that the lost event's exact position is unknown."""
        runs = self.report.lost_positions
        # An event of a known stream is reported by its version. `LOST_STREAM` has the others, reported by position.
        if stream_id != LOST_STREAM:
            _extend(self._lost, stream_id, version)
            if estimated:
                _extend(self._estimated, stream_id, version)
        elif runs and runs[-1].last + 1 == position:
            runs[-1] = Positions(runs[-1].first, position)
        else:
            runs.append(Positions(position, position))

    def distrust(self, stream_id: str, version: int) -> None:
        """Record an event that cannot be verified."""
        _extend(self._unverified, stream_id, version)

    def doubt(self, position: int) -> None:
        """Record that the append from `position` on may originally have been refused."""
        self.new_history = True
        self._doubted.append(position)

    def displace(self, stream_id: str) -> None:
        """Record that placeholders of a stream have got positions that belonged to later events."""
        self.new_history = True
        self._displacing.add(stream_id)

    @property
    def nothing(self) -> bool:
        """Whether nothing has been recorded."""
        streams = self._lost or self._unverified or self.moved or self.open_ended
        return self.report.complete and not (streams or self._doubted)

    @property
    def has_gaps(self) -> bool:
        """Whether an event is lost."""
        return bool(self._lost or self.report.lost_positions)

    def has_gap_in(self, stream_id: str) -> bool:
        """Whether an event of this stream is known to be lost."""
        return stream_id in self._lost

    def finish(self, first_readable: Callable[[str], int]) -> StoreReport:
        """Return the report, without the events that the journal's replay has deleted anyway. Call it once."""
        report = self.report
        report.lost, report.estimated, report.unverified = (
            _readable(runs, first_readable) for runs in (self._lost, self._estimated, self._unverified)
        )
        report.moved = sorted(self.moved)
        report.open_ended = sorted(self.open_ended)
        for names, sentence in (
            (report.open_ended, "These streams may have had later versions"),
            (report.moved, _MOVED),
            (sorted(self._displacing), _DISPLACING),
        ):
            if names:
                report.unknown.append(f"{sentence}: {listed(names)}.")
        if report.estimated:
            report.unknown.append(
                f"The positions of {sum(each.count for each in report.estimated):,} lost events are not known "
                "exactly. Their placeholders have the latest positions that fit."
            )
        if self._doubted:
            report.unknown.append(
                f"The appends at positions {listed([*map(str, self._doubted)])} were taken from the journal, although "
                "something that is lost may have made them fail or count as repeats. If so, later positions have moved."
            )
        if self.refused:
            report.unknown.append(
                f"{self.refused:,} appends in the journal were refused. They may have been "
                "accepted originally, if they relied on something that is lost."
            )
        return report


def _readable(runs: dict[str, list[Versions]], first_readable: Callable[[str], int]) -> list[Versions]:
    firsts = ((name, first_readable(name)) for name in sorted(runs))
    return [
        Versions(name, max(run.first, first), run.last)
        for name, first in firsts
        for run in runs[name]
        if run.last >= first
    ]


def _extend(runs: dict[str, list[Versions]], stream_id: str, version: int) -> None:
    known = runs.setdefault(stream_id, [])
    if known and known[-1].last + 1 == version:
        known[-1] = Versions(stream_id, known[-1].first, version)
    else:
        known.append(Versions(stream_id, version, version))


def listed(names: Sequence[str]) -> str:
    """Return the first few names for a sentence, and how many more there are."""
    return first_few(names, _NAMED)
