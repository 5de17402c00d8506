"""What an import produces: a record for each event, and a report of warnings and missing readings."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

from shoal.types import NewEvent
from shoal_host.event_files.cells import shown

WARNINGS: Final = 100
"""Further warnings are only counted."""


class Record(NamedTuple):
    """An event, and the number of the line on which it begins.

    A record with `is_units` is not stored. Earlier releases stored it, so the ids of later events depend on it.
    `misread` is the event with the wrong time that earlier releases gave it, by which it is recognised.
    """

    line: int
    event: NewEvent
    is_units: bool = False
    misread: NewEvent | None = None


class Report:
    """Collects warnings and passes each to `show` immediately."""

    def __init__(self, show: Callable[[str], None] | None) -> None:
        self.no_readings: Counter[str] = Counter()  # by column
        self.warnings: list[str] = []
        self._show = show
        self._more = 0

    def warn(self, text: str) -> None:
        """Report something that was left out or is doubtful."""
        if len(self.warnings) < WARNINGS:
            self._add(text)
        else:
            self._more += 1

    def end(self) -> None:
        """Report how many warnings were beyond the limit."""
        if self._more:
            self._add(f"and {self._more} more warnings")

    def summary(self) -> str:
        """Returns the part of the result line that counts cells without a reading, or "" if there were none."""
        count = self.no_readings.total()
        columns = ", ".join(f"{cells} in {shown(name)}" for name, cells in self.no_readings.items())
        return (
            f"; {count} {'cell' if count == 1 else 'cells'} without a reading became null ({columns})"
            if count
            else ""
        )

    def _add(self, text: str) -> None:
        self.warnings.append(text)
        if self._show is not None:
            self._show(text)
