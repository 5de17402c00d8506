"""The SQLite schema, and the code that writes and verifies each group of tables.

The reads that serve clients are in `shoal.storage.queries`.
"""
