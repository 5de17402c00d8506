"""Provisions SD card images for emulated boards, and boots them in QEMU.

`shoal qemu` and the tests of the firmware use it in place of a real board.
"""
