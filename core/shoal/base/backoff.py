"""Exponential backoff."""

from __future__ import annotations


def backoff(attempt: int, first: float, longest: float, jitter: float = 0.0) -> float:
    """Return the delay after failure number `attempt`, where the first failure is number 1.

    The delay starts at `first` and doubles with each failure, up to `longest`. `jitter` is a random number from 0 to 1
    that shortens the delay by up to half, so that clients which failed together do not retry together.
    """
    return min(first * (1 << min(attempt - 1, 32)), longest) * (1 - jitter / 2)
