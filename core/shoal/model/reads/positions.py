"""Moved to `shoal.model.reads.query`."""

from shoal.model.reads.query import check_reached

__all__ = ["check_reached"]
