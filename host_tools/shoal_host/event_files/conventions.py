"""Keeps a table to one way of writing numbers, or dates.

A *way* is a decimal sign ("point" or "comma"), or the part of a date that comes first ("day" or "month"). A cell such
as 11,5 or 14/03/2026 *fits* only one way, and so decides it for all cells. 1,500 and 03/04/2026 fit both.

Some cells that fit both ways have a *usual* one, as 03.04.2026 has the day first. It holds if no cell decides.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple


class Decision(NamedTuple):
    """A way of writing, and the cell that has decided it."""

    way: str
    cell: str
    line: int | None = None
    is_unusual: bool = False  # without this cell, the file might have been read in the other way
    spares_usual: bool = False  # read the cells that have a usual way as they were read without this cell


class Convention:
    """The way of one pass through a file. Without a `decision` from an earlier pass, the first cell decides."""

    def __init__(self, decision: Decision | None = None) -> None:
        self.decision = decision

    def way_of(self, cell: str, fitting: Collection[str], usual: str | None) -> str | None:
        """Return the way in which `cell` must be read, which may not be `fitting`, or None if nothing decides it."""
        if self.decision is None:
            way = next(iter(fitting)) if len(fitting) == 1 else usual
            self.decision = None if way is None else Decision(way, cell)
            return way
        return usual if self.decision.spares_usual and usual in fitting else self.decision.way
