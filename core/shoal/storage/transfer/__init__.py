"""Copies of whole databases: Raft snapshots between members, backup files, and compaction.

A received copy is built beside the live databases and then installed atomically.
"""
