"""Writes images to cards, and gives each card the settings and keys of its board.

This is the logic of `shoal flash` and `shoal provision`. Images are built in `shoal_host.image`.
"""
