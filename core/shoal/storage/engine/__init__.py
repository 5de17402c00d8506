"""Runs the databases of a node.

This covers one writer that applies decided entries and commits lazily, and a pool of readers for each store. It also
returns free space to the disk.
"""
