"""Writes firmware images to SD cards, and provisions each card with the settings and keys for its board.

This package implements `shoal flash` and `shoal provision`. Images are built in `shoal_host.image`.
"""
