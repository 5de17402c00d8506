"""The SQL of all reads that serve clients: events, streams, series, related events and lag.

Each function takes a connection and blocks, so it runs on a reader's thread.
"""
