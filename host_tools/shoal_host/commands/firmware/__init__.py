"""The commands that build images, write cards, and update and inspect boards.

Their logic is in `shoal_host.image`, `cards`, `ota` and `qemu`.
"""
