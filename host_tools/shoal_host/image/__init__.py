"""Builds and inspects SD card images and update bundles.

This package also manages the keys that sign bundles. The input files of an image are in `nerves-like-image/`.
"""
