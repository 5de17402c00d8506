"""Runs the databases of a node.

One writer thread applies log entries, commits them to SQLite in batches, and returns free space to the file system.
Each store has a pool of readers.
"""
