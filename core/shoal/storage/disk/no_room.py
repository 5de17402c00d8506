"""Moved to `shoal.storage.disk.free_space`."""

from shoal.storage.disk.free_space import is_disk_full

__all__ = ["is_disk_full"]
