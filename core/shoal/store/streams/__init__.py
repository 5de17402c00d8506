"""The streams of a local store: appends, deletes, reads, series, aggregates, snapshots and scavenging."""
