"""Moved to `shoal.storage.disk.files`."""

from shoal.storage.disk.files import read_past_cache

__all__ = ["read_past_cache"]
