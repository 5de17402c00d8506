"""Rows of benchmark results. Each row has a measured value and usually a baseline."""

from __future__ import annotations

import statistics
import time
from collections.abc import Awaitable, Iterable, Sequence
from typing import Any, Self

import msgspec

Pairs = Iterable[Sequence[float]]
"""One pair for each phase of a benchmark: the measured value and the baseline's value."""


class Spread(msgspec.Struct, frozen=True):
    """The median, minimum and maximum of a repeated measurement."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Iterable[float]) -> Self:
        """Compute the median, minimum and maximum of one or more values."""
        ordered = sorted(values)
        return cls(statistics.median(ordered), ordered[0], ordered[-1])


class Ratio(msgspec.Struct, frozen=True):
    """The ratio of the measured value to a baseline from the same run."""

    value: float
    to: str
    reference: float


class Row(msgspec.Struct, frozen=True):
    """One row of the benchmark's report. If `problem` is set, it says why nothing was measured."""

    name: str
    what: str
    unit: str = ""
    value: Spread | None = None
    ratio: Ratio | None = None
    details: dict[str, Any] = {}
    problem: str | None = None


def measured(name: str, what: str, unit: str, values: Iterable[float], **details: Any) -> Row:
    """Build a row without a baseline."""
    return Row(name, what, unit, Spread.of(values), details=details)


def compared(name: str, what: str, unit: str, pairs: Pairs, against: str, **details: Any) -> Row:
    """Build a report row from `pairs` of (shoal's result, baseline's result).

    The ratio is computed for each pair separately, because the machine's speed varies over time.
    """
    ours, theirs = zip(*pairs, strict=True)
    ratios = Spread.of(one / other for one, other in zip(ours, theirs, strict=True))
    ratio = Ratio(ratios.median, against, statistics.median(theirs))
    return Row(name, what, unit, Spread.of(ours), ratio, details={"ratio": ratios, **details})


async def timed(work: Awaitable[object]) -> float:
    """Return the seconds that awaiting `work` takes."""
    began = time.perf_counter()
    await work
    return time.perf_counter() - began


def check_count(what: str, found: int, expected: int) -> None:
    """Raise RuntimeError if a measurement handled too few or too many events, because its figure would be wrong."""
    if found != expected:
        raise RuntimeError(f"{found:,} events were {what} instead of {expected:,}")


def percentile(values: list[float], percent: float) -> float:
    """A percentile of one or more values, which need not be sorted."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(len(ordered) * percent / 100))]


def latency_details(phases: Sequence[Any]) -> dict[str, Spread]:
    """Return the p50 and p99 latencies for `Row.details`. Each phase must have the attributes `p50_s` and `p99_s`."""
    return {
        "p50_ms": Spread.of(phase.p50_s * 1000 for phase in phases),
        "p99_ms": Spread.of(phase.p99_s * 1000 for phase in phases),
    }
