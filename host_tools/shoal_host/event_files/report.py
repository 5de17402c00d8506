"""What an import has to say beside its result: what it left out, and which cells had no reading."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from shoal_host.event_files.cells import shown

WARNINGS: Final = 100
"""Of any further warnings, only the number is reported."""


class Report:
    """Collects warnings and passes each to `show` as it comes."""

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
        """The part of the result's line that counts the cells without a reading; empty if there were none."""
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
