"""Moved to `shoal.model.reads.series`."""

from shoal.model.reads.series import spread

__all__ = ["spread"]
