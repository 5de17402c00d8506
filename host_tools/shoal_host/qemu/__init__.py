"""Boots the images of cards in the QEMU emulator.

`cards` provisions a card for each emulated board, and `machine` runs one emulator.
"""
