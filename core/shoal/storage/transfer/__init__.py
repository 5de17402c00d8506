"""Copies of whole databases: Raft snapshots, backup files, copies for JetStream, and compaction.

The files of archives also belong here, because they take events out of the data directory too.
"""
