"""The streams of a local store: appends, deletes, reads, series, aggregates, snapshots and scavenging.

Writes go through `shoal.store.pipeline`, and reads combine SQLite with the events in memory.
"""
