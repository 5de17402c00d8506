"""Builds and inspects the images of SD cards, and the bundles that update them.

It also manages the keys that sign bundles. The input files of an image are in `nerves-like-image/`.
"""
