"""The in-memory state of a store: the heads of streams, and the events that SQLite has not committed yet.

The write path in `shoal.store.pipeline` updates this state, and reads combine it with the rows in SQLite.
"""
