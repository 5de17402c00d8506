"""Moved to `shoal.config.converters`."""

from shoal.config.converters import one_line, parse_toml

__all__ = ["one_line", "parse_toml"]
