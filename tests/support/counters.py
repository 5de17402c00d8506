"""What each reading of a counter adds, computed from all readings at once."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from shoal.model.series.runs import RunMark, true_readings


def added(marks: Sequence[RunMark]) -> list[float]:
    """Return the amount for each mark."""
    amounts = [0.0] * len(marks)
    for before, index in pairwise(true_readings(marks)):
        amounts[index] = marks[index].value - marks[before].value + marks[index].extra_after(marks[before])
    return amounts


def falls(marks: Sequence[RunMark]) -> list[float]:
    """Return 1 for each true reading that is more than a tenth below the one before, and 0 for the others."""
    found = [0.0] * len(marks)
    for before, index in pairwise(true_readings(marks)):
        found[index] = float(marks[index].value < 0.9 * marks[before].value)
    return found
