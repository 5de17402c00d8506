"""Moved to shoal.consensus.driver."""

from shoal.consensus.driver import FACTOR, FIRST_MS, SAMPLES, ResponseTime

__all__ = ["FACTOR", "FIRST_MS", "SAMPLES", "ResponseTime"]
