"""Moved to `shoal_host.terminal.progress`."""

from shoal_host.terminal.progress import steps

__all__ = ["steps"]
