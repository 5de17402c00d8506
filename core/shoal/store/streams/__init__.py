"""The streams of a local store: appends, deletes, reads, aggregates, snapshots and scavenging.

Writes become commands for `shoal.store.pipeline`. The SQL of the reads belongs in `shoal.storage.queries`.
"""
