"""Persistent storage: the journal, the SQLite databases, and their recovery and verification.

Code that reads or writes a node's data directory belongs here. What to store is decided in `shoal.model`.
"""
