"""Moved to `shoal.storage.recovery`."""

from shoal.storage.recovery import remove_strays

__all__ = ["remove_strays"]
