"""Moved to `shoal.storage.disk.free_space`."""

from shoal.storage.disk.free_space import Reserve

__all__ = ["Reserve"]
