"""Copies of whole databases: Raft snapshots between members, backup files, and compaction."""
