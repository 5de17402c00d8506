"""Commands that build images, write cards, and update and inspect boards.

They parse options and print results. The work belongs in `shoal_host.image`, `cards`, `qemu` and `ota`.
"""
