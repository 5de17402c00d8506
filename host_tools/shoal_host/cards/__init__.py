"""Implements `shoal flash` and `shoal provision`, which write images, settings and keys to SD cards.

Building the images belongs in `shoal_host.image`, and the card's layout in `shoal.firmware`.
"""
