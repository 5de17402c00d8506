"""Moved to `shoal.store.api`."""

from shoal.store.api import Retention

__all__ = ["Retention"]
