"""Persistent storage: the journal, the SQLite databases, and one adapter for each port."""
