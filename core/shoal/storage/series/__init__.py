"""Reads series and roll-ups from SQLite, and keeps the cache that makes these reads fast.

Roll-ups are written and verified with the other replicated tables, in `shoal.storage.tables`.
"""
