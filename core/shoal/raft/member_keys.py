"""Moved to shoal.raft.membership."""

from shoal.raft.membership import RETIRED_MAX, after_change, is_retired

__all__ = ["RETIRED_MAX", "after_change", "is_retired"]
