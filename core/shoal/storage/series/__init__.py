"""Reads series, latest values and roll-ups from SQLite, and keeps the caches that make these reads fast.

Roll-ups are written and verified with the other replicated tables, in `shoal.storage.tables`.
"""
