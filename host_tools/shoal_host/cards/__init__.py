"""Writes images to cards, and gives each card the settings and keys of its board."""
