"""The state of a store that is held in memory.

This package holds the heads of streams, and the events that SQLite has not committed yet. Reads combine this state with
the database.
"""
