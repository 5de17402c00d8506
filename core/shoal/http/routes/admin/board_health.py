"""Moved to shoal.http.board_health."""

from shoal.http.board_health import Health, Space, level_of, read_health

__all__ = ["Health", "Space", "level_of", "read_health"]
