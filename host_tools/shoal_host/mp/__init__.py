"""Flashes, provisions and updates microcontrollers.

This is the logic of `shoal mp`. The code that runs on the devices is in `shoal_mp`.
"""
