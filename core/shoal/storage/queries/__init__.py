"""The SQL of all reads that serve clients: events, streams, series, related events and lag.

Each function takes a connection and blocks, so it must run on a reader thread.
"""
