"""The results of parsing an import file: a record for each event, and a report of warnings and missing values."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from shoal.types import NewEvent
from shoal_host.event_files.cells import shown

WARNINGS: Final = 100
"""The maximum number of warnings that are shown. Further warnings are only counted."""


class Record(msgspec.Struct, frozen=True, gc=False):
    """An event to import, and the number of the line on which it begins.

    Older releases of shoal derived each event id from all preceding rows. Two fields are needed to reproduce those ids:

    - `is_units` marks a row of units. Older releases stored such a row as an event, but this release does not.
    - `misread` is the event as older releases stored it, if they parsed its time incorrectly.
    """

    line: int
    event: NewEvent
    is_units: bool = False
    misread: NewEvent | None = None
    has_next: bool = False  # the next event is on the same line, and has already been read
    equal_before: int = 0  # how many earlier rows have the same time and content, if the event has a row id


StreamRecords = Iterable[tuple[str, Iterable[Record]]]
"""The id and the records of each stream that a file has rows for."""


class Report:
    """Collects an import's warnings. They are held back until `show_with` is called."""

    def __init__(self) -> None:
        self.no_readings: Counter[str] = Counter()  # per column, the number of cells such as "n/a"
        self.warnings: list[str] = []
        self.noun = "cell"  # what `no_readings` counts
        self._show: Callable[[str], None] | None = None
        self._more = 0

    def show_with(self, show: Callable[[str], None]) -> None:
        """Pass the warnings so far to `show`, and each further one as it arises."""
        self._show = show
        for text in self.warnings:
            show(text)

    def warn(self, text: str) -> None:
        """Record a warning about input that was skipped or is doubtful."""
        if len(self.warnings) < WARNINGS:
            self._add(text)
        else:
            self._more += 1

    def end(self) -> None:
        """Add a final warning that says how many warnings were suppressed, if any."""
        if self._more:
            self._add(f"and {self._more} more warnings")

    def summary(self) -> str:
        """Return a phrase that reports how many cells such as "n/a" became null, or "" if there were none."""
        count = self.no_readings.total()
        columns = ", ".join(f"{cells} in {shown(name)}" for name, cells in self.no_readings.items())
        return (
            f"; {count} {self.noun}{'' if count == 1 else 's'} without a reading became null ({columns})"
            if count
            else ""
        )

    def _add(self, text: str) -> None:
        self.warnings.append(text)
        if self._show is not None:
            self._show(text)
