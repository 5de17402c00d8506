"""Moved to `shoal.storage.recovery`."""

from shoal.storage.recovery import new_identity

__all__ = ["new_identity"]
