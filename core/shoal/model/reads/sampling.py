"""Chooses where to look in an index when there are too many events to read them all."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from shoal.model.time.timestamps import Span

_GOLDEN_RATIO: Final = (1 + 5**0.5) / 2


def spread(ranges: Sequence[range], weights: Sequence[int], count: int) -> list[int]:
    """About `count` keys, shared among the ranges by their weights and spread evenly within each."""
    total = sum(weights) or 1
    found: list[int] = []
    for keys, weight in zip(ranges, weights, strict=True):
        share = min(len(keys), -(-count * weight // total))
        for part in range(share):
            # With a fixed step, a sample of devices that append in turn could consist of one device only.
            offset = len(found) * _GOLDEN_RATIO % 1
            found.append(keys[int((part + offset) * len(keys) / share)])
    return found


def spread_over_time(known: Sequence[tuple[int, int]], span: Span, count: int) -> list[int]:
    """About `count` keys that cover `span` evenly, estimated from (key, time) of some events in the order of keys."""
    gaps, durations = [], []
    for (low, low_us), (high, high_us) in pairwise(known):
        first_us, last_us = sorted((low_us, high_us))
        gaps.append(range(low + 1, high))
        durations.append(max(0, min(last_us, span.until_us) - max(first_us, span.since_us) + 1))
    return spread(gaps, durations, count)
