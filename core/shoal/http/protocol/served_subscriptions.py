"""Replaced by LocalSubscriptions."""

from shoal.store.subscriptions.subscriptions import LocalSubscriptions as ServedSubscriptions

__all__ = ["ServedSubscriptions"]
