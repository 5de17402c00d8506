"""Implements `shoal flash` and `shoal provision`, which write images, settings and keys to SD cards."""
