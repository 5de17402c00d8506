"""Moved to shoal.node.shared_clock."""

from shoal.node.shared_clock import TIME_FILE, keep_time, read_time

__all__ = ["TIME_FILE", "keep_time", "read_time"]
