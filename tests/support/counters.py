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
