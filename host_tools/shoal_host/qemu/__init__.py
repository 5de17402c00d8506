"""Boots the images of cards in the QEMU emulator."""
