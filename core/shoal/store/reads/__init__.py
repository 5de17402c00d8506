"""Reads that join SQLite with the newest events in memory: of one stream, of all, and of what retention must keep."""
