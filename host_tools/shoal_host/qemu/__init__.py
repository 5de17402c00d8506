"""Provisions SD card images for emulated boards, and boots them in QEMU."""
