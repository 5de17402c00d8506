"""Copies of whole databases: Raft snapshots, backup files, copies for JetStream, and compaction.

This package also writes the archive files in which old events are kept.
"""
