"""Runs the databases of a node.

One writer thread applies decided entries, commits them lazily, and returns free space to the file system. Each store
has a pool of readers.
"""
