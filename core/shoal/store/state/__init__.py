"""The in-memory state of a store: the heads of streams, and the events that SQLite has not committed yet."""
